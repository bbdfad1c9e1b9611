"""The worker's gRPC streams to its schedulers (central coordinator, local sidecar). Each sends state reports and receives commands."""

from collections.abc import Callable
from dataclasses import dataclass

import grpc

from roost.cluster.errors import StaleCoordinator
from roost.infra.errors import to_refusal
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, gossip_pb2, gossip_pb2_grpc, messages_pb2
from roost.worker.control.schedulers.commands import CommandHandler

CoordinatorCall = grpc.aio.StreamStreamCall[coordinator_pb2.ConnectRequest, coordinator_pb2.ConnectResponse]
SidecarCall = grpc.aio.StreamStreamCall[gossip_pb2.PublishRequest, gossip_pb2.PublishResponse]


@dataclass
class SidecarAddresses:
    """The addresses of the gossip sidecar that runs beside this worker. Both are empty until the sidecar sends them.

    Clients connect to `address`. The central scheduler connects to `peer_address` if that is set.
    """

    address: str = ""
    peer_address: str = ""


class TermFence:
    """Rejects commands from a deposed leader among the replicated schedulers, by tracking the highest election term seen so far."""

    def __init__(self) -> None:
        self._last = 0

    def check(self, term: int) -> None:
        """Raise StaleCoordinator if `term` is older than the highest seen. Term 0 (no leader election) is always accepted."""
        if 0 < term < self._last:
            raise StaleCoordinator(term, self._last)
        self._last = max(self._last, term)


class CoordinatorStream:
    """The worker's gRPC stream to the central scheduler (`Coordinator.Connect`).

    The worker also uses it to tell the scheduler how to reach the worker's gossip sidecar. `dial_out` handles the scheduler's requests
    for a connection, if this worker can open one.
    """

    response_type = coordinator_pb2.ConnectResponse

    def __init__(
        self,
        handler: CommandHandler,
        sidecar: SidecarAddresses,
        term_fence: TermFence,
        number: int = 1,
        dial_out: Callable[[coordinator_pb2.DialOutCommand], None] | None = None,
    ) -> None:
        self.name = "coordinator" if number == 1 else f"coordinator_{number}"
        self._handler = handler
        self._term_fence = term_fence
        self._sidecar = sidecar
        self._dial_out = dial_out
        self._sent_addresses: tuple[str, str] | None = None

    def open(self, channel: grpc.aio.Channel) -> CoordinatorCall:
        self._sent_addresses = None
        return coordinator_pb2_grpc.CoordinatorStub(channel).Connect()

    def report(self, report: messages_pb2.WorkerLoadReport) -> coordinator_pb2.ConnectRequest:
        sidecar = self._sidecar.address, self._sidecar.peer_address
        if self._sent_addresses == sidecar:
            return coordinator_pb2.ConnectRequest(report=report)
        self._sent_addresses = sidecar
        return coordinator_pb2.ConnectRequest(
            report=report,
            sidecar_address=sidecar[0],
            sidecar_peer_address=sidecar[1],
            wants_probe=True,
            can_dial_out=self._dial_out is not None,
        )

    async def handle_message(self, message: coordinator_pb2.ConnectResponse) -> coordinator_pb2.ConnectRequest | None:
        """Execute a command from the central scheduler and return the result message. Return None for the handshake message."""
        if message.HasField("dial_out") and self._dial_out is not None:
            self._dial_out(message.dial_out)
        if not message.HasField("command"):
            return None
        try:
            self._term_fence.check(message.command.term)
        except StaleCoordinator as error:
            rejection = to_refusal(error)
            result = coordinator_pb2.CommandResult(command_id=message.command.command_id, code=rejection.code)
            result.message, result.reason = rejection.message, rejection.reason
            return coordinator_pb2.ConnectRequest(result=result)
        return coordinator_pb2.ConnectRequest(result=await self._handler.execute(message.command))


class SidecarStream:
    """The worker's stream (`Gossip.Publish`) to its sidecar, the local process that gossips the worker's state to other nodes."""

    name = "sidecar"
    response_type = gossip_pb2.PublishResponse

    def __init__(self, handler: CommandHandler, sidecar: SidecarAddresses) -> None:
        self._handler = handler
        self._sidecar = sidecar

    def open(self, channel: grpc.aio.Channel) -> SidecarCall:
        return gossip_pb2_grpc.GossipStub(channel).Publish()

    def report(self, report: messages_pb2.WorkerLoadReport) -> gossip_pb2.PublishRequest:
        return gossip_pb2.PublishRequest(report=report)

    async def handle_message(self, message: gossip_pb2.PublishResponse) -> gossip_pb2.PublishRequest | None:
        """Handle a message from the worker's gossip sidecar: run its command and return the result, or store the addresses that it sent."""
        if not message.HasField("command"):
            self._sidecar.address, self._sidecar.peer_address = message.grpc_address, message.grpc_peer_address
            return None
        return gossip_pb2.PublishRequest(result=await self._handler.execute(message.command))
