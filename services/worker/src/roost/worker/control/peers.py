"""The two kinds of peer that a worker reports to, and how the same is said on a stream to each: reports and results up, commands down."""

from __future__ import annotations

from dataclasses import dataclass

import grpc

from roost.cluster.errors import StaleCoordinator
from roost.service.errors import to_refusal
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, gossip_pb2, gossip_pb2_grpc, messages_pb2
from roost.worker.control.commands import CommandHandler

CoordinatorCall = grpc.aio.StreamStreamCall[coordinator_pb2.ConnectRequest, coordinator_pb2.ConnectResponse]
SidecarCall = grpc.aio.StreamStreamCall[gossip_pb2.PublishRequest, gossip_pb2.PublishResponse]


@dataclass
class Neighbour:
    """The sidecar, as it told this worker: the coordinator tells clients to ask there when it is gone. `address` is empty until then;
    `peer_address` is where the coordinator itself reaches it, empty for the same.
    """

    address: str = ""
    peer_address: str = ""


class LastTerm:
    """Whom a worker obeys where several coordinators agree on one that commands. State: the latest term in which anybody did."""

    def __init__(self) -> None:
        self._last = 0

    def check(self, term: int) -> None:
        """Raises StaleCoordinator for a command of one that was followed by another. Who commands alone has no term."""
        if 0 < term < self._last:
            raise StaleCoordinator(term, self._last)
        self._last = max(self._last, term)


class CoordinatorStream:
    """`roost.v1.Coordinator.Connect`, to the first coordinator or a further one. State: what this stream was told of the sidecar."""

    down = coordinator_pb2.ConnectResponse

    def __init__(self, obedience: CommandHandler, sidecar: Neighbour, last_term: LastTerm, number: int = 1) -> None:
        self.name = "coordinator" if number == 1 else f"coordinator_{number}"
        self._obedience = obedience
        self._last_term = last_term
        self._sidecar = sidecar
        self._told = ("", "")

    def open(self, channel: grpc.aio.Channel) -> CoordinatorCall:
        self._told = ("", "")
        return coordinator_pb2_grpc.CoordinatorStub(channel).Connect()

    def report(self, report: messages_pb2.WorkerLoadReport) -> coordinator_pb2.ConnectRequest:
        sidecar = self._sidecar.address, self._sidecar.peer_address
        if self._told == sidecar:
            return coordinator_pb2.ConnectRequest(report=report)
        self._told = sidecar
        return coordinator_pb2.ConnectRequest(report=report, sidecar_address=sidecar[0], sidecar_peer_address=sidecar[1])

    def takes_changes(self, welcome: coordinator_pb2.ConnectResponse) -> bool:
        return welcome.welcome.takes_changes

    async def obey(self, message: coordinator_pb2.ConnectResponse) -> coordinator_pb2.ConnectRequest | None:
        """Carries a command out and answers it; a welcome asks for nothing."""
        if not message.HasField("command"):
            return None
        try:
            self._last_term.check(message.command.term)
        except StaleCoordinator as error:
            refusal = to_refusal(error)
            result = coordinator_pb2.CommandResult(command_id=message.command.command_id, code=refusal.code)
            result.message, result.reason = refusal.message, refusal.reason
            return coordinator_pb2.ConnectRequest(result=result)
        return coordinator_pb2.ConnectRequest(result=await self._obedience.carry_out(message.command))


class SidecarStream:
    """`roost.v1.Gossip.Publish`."""

    name = "sidecar"
    down = gossip_pb2.PublishResponse

    def __init__(self, obedience: CommandHandler, sidecar: Neighbour) -> None:
        self._obedience = obedience
        self._sidecar = sidecar

    def open(self, channel: grpc.aio.Channel) -> SidecarCall:
        return gossip_pb2_grpc.GossipStub(channel).Publish()

    def report(self, report: messages_pb2.WorkerLoadReport) -> gossip_pb2.PublishRequest:
        return gossip_pb2.PublishRequest(report=report)

    def takes_changes(self, welcome: gossip_pb2.PublishResponse) -> bool:
        return welcome.takes_changes

    async def obey(self, message: gossip_pb2.PublishResponse) -> gossip_pb2.PublishRequest | None:
        """Carries a command out and answers it; a welcome asks for nothing."""
        if not message.HasField("command"):
            self._sidecar.address, self._sidecar.peer_address = message.grpc_address, message.grpc_peer_address
            return None
        return gossip_pb2.PublishRequest(result=await self._obedience.carry_out(message.command))
