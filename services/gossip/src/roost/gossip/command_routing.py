"""Route admin commands (such as a model load) to a worker: directly if it is local, else through that worker's gossip sidecar.

A command takes at most one hop, because `Gossip.CommandWorker` only accepts commands for the receiving sidecar's own worker.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import grpc

from roost.cluster.errors import NoCapacity, RoostError, WorkerUnreachable
from roost.cluster.models.replicas import find_replica
from roost.cluster.replica import ModelOrReplica
from roost.cluster.view import ClusterView, WorkerEntry
from roost.cluster.worker_state import ModelStatus
from roost.gossip.gossip_events import GossipEvents
from roost.gossip.local_worker import LocalWorker
from roost.gossip.protocol.node import Node
from roost.gossip.wire.record_format import sidecar_of
from roost.infra.errors import RemoteError, from_rpc_error
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import open_channel
from roost.infra.tls import TlsFiles, channel_credentials
from roost.scheduler_driver.admin.codec import command_to_wire, result_from_wire
from roost.scheduler_driver.admin.commands import (
    Action,
    Cancel,
    Command,
    CommandResult,
    Drain,
    LoadModel,
    ReadModelAhead,
    RerouteRequests,
    UnpinModel,
)
from roost.v1 import gossip_pb2, gossip_pb2_grpc

MAX_REMOTE_COMMANDS: Final = 256  # concurrent commands to other sidecars, one connection each: a quarter of the usual file descriptor limit
VISIBILITY_TIMEOUT_S: Final = 2.0  # wait for a command's result to reach the local view; gossip takes under 1 s in most clusters


@dataclass(frozen=True, slots=True)
class OtherSidecars:
    """The gRPC addresses that other sidecars have published, and the TLS files for calling them.

    Raises CannotStart if a TLS file is unusable.
    """

    directory: Node[bytes]
    tls: TlsFiles | None

    def __post_init__(self) -> None:
        if self.tls is not None:
            channel_credentials(self.tls)

    def address(self, worker_id: str) -> str:
        """Return the HOST:PORT of the worker's sidecar, or "" if it has not published one."""
        return sidecar_of(self.directory.keys_of(worker_id)).for_peers


class SidecarCommandRouter:
    """Sends a command to any worker in the cluster. Must be used from one event loop."""

    def __init__(self, own: LocalWorker, others: OtherSidecars, events: GossipEvents, *, ids: Iterator[str]) -> None:
        self._own = own
        self._others = others
        self._events = events
        self._ids = ids
        self._remote_limit = asyncio.Semaphore(MAX_REMOTE_COMMANDS)

    def __contains__(self, worker_id: object) -> bool:
        if worker_id == self._own.node_id:
            return self._own.has_stream
        return isinstance(worker_id, str) and bool(self._others.address(worker_id))

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        """Send a command to a worker and return the result. On success, wait briefly for gossip to deliver the worker's new state.

        Raises NoCapacity if too many commands are in flight, or WorkerUnreachable.
        """
        if worker_id == self._own.node_id:
            result = await self._own.command(action, timeout_s)
        else:
            result = await self._command_remote(worker_id, action, timeout_s)
        if not result.code:
            await self._wait_until_visible(worker_id, action)
        return result

    async def _command_remote(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        address = self._others.address(worker_id)
        if not address:
            raise WorkerUnreachable(worker_id, "its sidecar has not published a gRPC address, so it cannot receive commands")
        command = Command(next(self._ids), action)
        try:
            async with asyncio.timeout(timeout_s), self._remote_limit:
                return await self._call_sidecar(address, worker_id, command, timeout_s)
        except grpc.aio.AioRpcError as error:
            raise _to_roost_error(worker_id, address, action, error) from error
        except CannotStart as error:  # a TLS file became unusable after startup
            raise WorkerUnreachable(worker_id, f"its sidecar at {address} cannot be called: {error}") from error
        except TimeoutError:
            raise WorkerUnreachable(worker_id, f"it did not respond to {action.kind} within {timeout_s:.3g} s") from None

    async def _call_sidecar(self, address: str, worker_id: str, command: Command, timeout_s: float) -> CommandResult:
        """Call the other sidecar on a new channel. Commands are rare, and a new channel has no reconnect backoff from earlier calls."""
        request = gossip_pb2.CommandWorkerRequest(worker_id=worker_id, command=command_to_wire(command))
        async with open_channel(address, tls=self._others.tls, has_retries=False) as channel:
            response = await gossip_pb2_grpc.GossipStub(channel).CommandWorker(request, timeout=timeout_s)
        return result_from_wire(response.result)

    async def _wait_until_visible(self, worker_id: str, action: Action) -> None:
        """Wait until gossip has brought the command's effect to this sidecar, so that later reads from this sidecar see it."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(VISIBILITY_TIMEOUT_S):
                await self._events.shell.changes.until(lambda: _is_visible(self._events.shell.view, worker_id, action))


def _is_visible(view: ClusterView, worker_id: str, action: Action) -> bool:
    """Return whether the worker's state in `view` already shows the effect of the command `action`. True for an unknown worker."""
    entry = view.entries.get(worker_id)
    if entry is None:
        return True
    if isinstance(action, Drain):
        return entry.state.is_draining is not action.is_resume
    if isinstance(action, LoadModel):
        status = _status_of(entry, action.model)
        return status is not None and status.is_ready and (status.is_pinned or not action.is_pinned)
    if isinstance(action, UnpinModel):
        status = entry.state.models.get(action.model)
        return status is None or not status.is_pinned
    return isinstance(action, Cancel | RerouteRequests | ReadModelAhead) or _status_of(entry, action.model) is None


def _status_of(entry: WorkerEntry, subject: ModelOrReplica) -> ModelStatus | None:
    """Return the status of the model or the replica that a command names."""
    models = entry.state.models
    return models.get(subject) if isinstance(subject, str) else find_replica(models, subject)


def _to_roost_error(worker_id: str, address: str, action: Action, error: grpc.aio.AioRpcError) -> RoostError:
    """Convert a failed call to another sidecar into a RoostError."""
    converted = from_rpc_error(error)
    if isinstance(converted, WorkerUnreachable | NoCapacity):
        return converted
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return WorkerUnreachable(worker_id, f"{action.kind} timed out at its sidecar at {address}")
    why = (error.details() or error.code().name).rpartition("last error: ")[2] if isinstance(converted, RemoteError) else str(converted)
    return WorkerUnreachable(worker_id, f"its sidecar at {address} failed to run the command: {why}")
