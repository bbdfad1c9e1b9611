"""A client for the membership and encryption key RPCs of the sidecars, which run beside workers and share state by gossip."""

import enum
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Self

import grpc
from grpc_health.v1 import health_pb2

from roost.client.transport.channels import ChannelCache
from roost.client.transport.cluster_caller import ClusterCaller
from roost.cluster.errors import NotServedHere, RoostError
from roost.cluster.values import copy_as
from roost.flow.schedulers import DEFAULT_SIDECAR, SchedulerPool, parse_schedulers
from roost.infra.errors import RemoteError
from roost.infra.peer_network import address_to_dial
from roost.infra.rpc.channels import open_channel
from roost.infra.tls import TlsFiles
from roost.v1 import gossip_pb2
from roost.v1.gossip_pb2_grpc import GossipStub

_OTHER_SERVICES = (
    (
        "roost.v1.Coordinator",
        "this is a coordinator: it has no gossip members (use `roost state` to list its workers)",
        "connect to a sidecar with --coordinator HOST:PORT",
    ),
    ("roost.v1.Worker", "this is a worker", "connect to its sidecar with --coordinator HOST:PORT"),
)


class MemberStatus(enum.Enum):
    """The liveness of a gossip cluster member, as seen by the sidecar that was queried."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"
    UNKNOWN = "unknown"


class WorkerPresence(enum.Enum):
    """The status of a worker, as reported by the gossip sidecar process that runs beside it."""

    NONE = "none"
    HERE = "here"
    AWAY = "away"
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class MemberSnapshot:
    """One member of the gossip cluster. `age_s` is the age of its worker's last status report. `grpc_address` is "" if unknown."""

    node_id: str
    address: str
    status: MemberStatus
    epoch: int
    incarnation: int
    grpc_address: str
    worker: WorkerPresence
    age_s: float
    is_self: bool


@dataclass(frozen=True, slots=True)
class Membership:
    """The gossip cluster's members as one sidecar knows them, ordered by name."""

    cluster: str
    members: tuple[MemberSnapshot, ...]


@dataclass(frozen=True, slots=True)
class KeySnapshot:
    """One of the keys that a sidecar has for encrypting gossip, identified by its id."""

    key_id: str
    is_in_use: bool


_STATUSES = {
    gossip_pb2.MEMBER_STATUS_ALIVE: MemberStatus.ALIVE,
    gossip_pb2.MEMBER_STATUS_SUSPECT: MemberStatus.SUSPECT,
    gossip_pb2.MEMBER_STATUS_DEAD: MemberStatus.DEAD,
    gossip_pb2.MEMBER_STATUS_LEFT: MemberStatus.LEFT,
}
_PRESENCES = {
    gossip_pb2.WORKER_PRESENCE_HERE: WorkerPresence.HERE,
    gossip_pb2.WORKER_PRESENCE_AWAY: WorkerPresence.AWAY,
    gossip_pb2.WORKER_PRESENCE_GONE: WorkerPresence.GONE,
}


def _health_check(
    channel: grpc.aio.Channel,
) -> grpc.aio.UnaryUnaryMultiCallable[health_pb2.HealthCheckRequest, health_pb2.HealthCheckResponse]:
    return channel.unary_unary(
        "/grpc.health.v1.Health/Check",
        request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
        response_deserializer=health_pb2.HealthCheckResponse.FromString,
    )


class GossipClient:
    """An async client for the gossip sidecars beside workers. Use it with `async with`. `targets` and errors are as for `RoostClient`."""

    def __init__(self, targets: Sequence[str] | str = DEFAULT_SIDECAR, *, timeout_s: float = 10.0, tls: TlsFiles | None = None) -> None:
        self._timeout_s = timeout_s
        self._channels = ChannelCache(lambda address: open_channel(address, tls=tls), tls=tls)
        schedulers = parse_schedulers(targets)
        sidecars = [target for target in schedulers if target not in schedulers.coordinators]  # of a roost:// URL
        self._caller = ClusterCaller(SchedulerPool(sidecars) if sidecars else schedulers, self._channels)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all channels."""
        await self._channels.close()

    async def members(self) -> Membership:
        """Return the gossip members known to the first server that responds.

        Raises ClusterUnreachable, or NotServedHere if that server is not a sidecar.
        """
        request = gossip_pb2.GetMembersRequest()
        try:
            found = await self._caller.call(lambda channel: GossipStub(channel).GetMembers, request, timeout_s=self._timeout_s)
        except RemoteError as error:
            if error.code is not grpc.StatusCode.UNIMPLEMENTED:
                raise
            raise await self._identify_server(error) from error
        return membership_from_wire(found)

    async def _identify_server(self, error: RemoteError) -> RoostError:
        """Return a clearer error if the user dialled a coordinator or worker instead of a gossip sidecar. Otherwise return `error`."""
        for service, what, fix in _OTHER_SERVICES:
            with suppress(RoostError):
                request = health_pb2.HealthCheckRequest(service=service)
                await self._caller.call(_health_check, request, timeout_s=self._timeout_s)
                return NotServedHere(what, fix)
        return error

    async def watch_members(self, interval_s: float = 1.0) -> AsyncGenerator[Membership]:
        """Yield the members now and after each change, at most once per `interval_s` (0.05-60). Raises ClusterUnreachable."""
        request = gossip_pb2.WatchMembersRequest(interval_s=interval_s)
        responses = self._caller.watch(lambda channel: GossipStub(channel).WatchMembers, request, pause_s=interval_s)
        async with aclosing(responses):
            async for response in responses:
                yield membership_from_wire(response.state)

    async def keys(self) -> tuple[KeySnapshot, ...]:
        """Return the sidecar's key ids, the active key first. Empty if gossip is not encrypted."""
        wire = await self._caller.call(
            lambda channel: GossipStub(channel).ListKeys, gossip_pb2.ListKeysRequest(), timeout_s=self._timeout_s
        )
        return tuple(KeySnapshot(key.key_id, key.in_use) for key in wire.keys)

    async def install_key(self, key: bytes) -> bool:
        """Add a gossip encryption key to the sidecar. Return whether its key file was updated too. Raises InvalidField."""
        request = gossip_pb2.InstallKeyRequest(key=key)
        return (await self._caller.call(lambda channel: GossipStub(channel).InstallKey, request, timeout_s=self._timeout_s)).saved

    async def use_key(self, key_id: str) -> bool:
        """Make the sidecar encrypt its gossip with this key. Return whether its key file was updated too. Raises InvalidField."""
        request = gossip_pb2.UseKeyRequest(key_id=key_id)
        return (await self._caller.call(lambda channel: GossipStub(channel).UseKey, request, timeout_s=self._timeout_s)).saved

    async def remove_key(self, key_id: str) -> bool:
        """Remove a gossip encryption key from the sidecar. Return whether its key file was updated too. Raises InvalidField."""
        request = gossip_pb2.RemoveKeyRequest(key_id=key_id)
        return (await self._caller.call(lambda channel: GossipStub(channel).RemoveKey, request, timeout_s=self._timeout_s)).saved


def membership_from_wire(wire: gossip_pb2.GetMembersResponse) -> Membership:
    return Membership(wire.cluster, tuple(map(_member_from_wire, wire.members)))


def _member_from_wire(wire: gossip_pb2.Member) -> MemberSnapshot:
    status, worker = _STATUSES.get(wire.status, MemberStatus.UNKNOWN), _PRESENCES.get(wire.worker, WorkerPresence.NONE)
    grpc_address = address_to_dial(wire.grpc_address, wire.grpc_peer_address)
    return copy_as(MemberSnapshot, wire, status=status, worker=worker, grpc_address=grpc_address)
