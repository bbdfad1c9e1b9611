"""gRPC handlers of `roost.v1.Coordinator`: worker streams, one-off worker reports and admin calls."""

from collections.abc import AsyncIterable
from contextlib import closing
from functools import partial

from grpc import aio

from roost.cluster.errors import InvalidField
from roost.coordinator.connections import Connections, MessageToWorker
from roost.coordinator.dial_requests import DialRequests, WorkerReach
from roost.coordinator.reachability import Reachability
from roost.coordinator.worker_events import WorkerEvents
from roost.infra.auth.callers import check_worker_identity
from roost.infra.codec.addresses import check_address
from roost.infra.codec.report_deltas import ReportReader
from roost.infra.codec.workers import state_from_wire
from roost.infra.rpc.eager import eager
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.streams import open_writer
from roost.scheduler_driver.admin.codec import command_to_wire, result_from_wire
from roost.scheduler_driver.admin.operations import Operations
from roost.scheduler_driver.admin.servicer import AdminServicer, DialOutContext
from roost.scheduler_driver.admin.streams import WorkerMessage
from roost.scheduler_driver.sidecars import Sidecars
from roost.v1 import coordinator_pb2

ConnectContext = aio.ServicerContext[coordinator_pb2.ConnectRequest, coordinator_pb2.ConnectResponse]
ReportContext = aio.ServicerContext[coordinator_pb2.ReportLoadRequest, coordinator_pb2.ReportLoadResponse]


class CoordinatorServicer(AdminServicer):
    """Serves the coordinator's worker reporting and admin RPCs. `command_timeout_s` limits worker commands if a call has no deadline."""

    def __init__(
        self,
        events: WorkerEvents,
        connections: Connections,
        operations: Operations,
        sidecars: Sidecars,
        *,
        dial_requests: DialRequests | None = None,
        command_timeout_s: float,
    ) -> None:
        super().__init__(operations, command_timeout_s=command_timeout_s)
        self._events = events
        self._connections = connections
        self._sidecars = sidecars
        self._dial_requests = dial_requests or DialRequests(Reachability(), None, "")

    async def Connect(  # type: ignore[override]  # a coroutine, not a generator: see `streams`
        self, request_iterator: AsyncIterable[coordinator_pb2.ConnectRequest], context: ConnectContext
    ) -> None:
        send = await open_writer(context)

        async def write(message: MessageToWorker) -> None:
            await send(_encode_message(message))

        with closing(WorkerReach(self._dial_requests, send)) as reach:
            messages = Incoming(request_iterator, partial(self._read_message, ReportReader(), reach))
            await self._connections.serve(messages, write, reach.open)

    async def DialOut(self, request: coordinator_pb2.DialOutRequest, context: DialOutContext) -> coordinator_pb2.DialOutResponse:
        return self._dial_requests.ask(request, context.peer())

    @eager
    async def ReportLoad(self, request: coordinator_pb2.ReportLoadRequest, context: ReportContext) -> coordinator_pb2.ReportLoadResponse:
        try:
            state = state_from_wire(request.report)
        except InvalidField:
            self._events.metrics.record_invalid_report()
            raise
        check_worker_identity(state.node_id)
        return coordinator_pb2.ReportLoadResponse(accepted=self._events.report(state, is_streamed=False))

    def _read_message(self, reports: ReportReader, reach: WorkerReach, request: coordinator_pb2.ConnectRequest) -> WorkerMessage:
        try:
            reach.mark(request)
            message = _decode_message(request, reports)
            if request.sidecar_address:
                check_address(request.sidecar_address, "sidecar_address")
                check_address(request.sidecar_peer_address, "sidecar_peer_address")
                self._sidecars.register(request.report.node_id, request.sidecar_address, request.sidecar_peer_address)
        except InvalidField:
            self._events.metrics.record_invalid_report()
            raise
        return message


def _decode_message(message: coordinator_pb2.ConnectRequest, reports: ReportReader) -> WorkerMessage:
    """Decode a message from a worker: a state report or a command result. Raises InvalidField."""
    if message.HasField("report"):
        return reports.read(message.report)
    if message.HasField("result"):
        return result_from_wire(message.result)
    raise InvalidField("message", "is empty; it must be a report or a result")


def _encode_message(message: MessageToWorker) -> coordinator_pb2.ConnectResponse:
    if isinstance(message, coordinator_pb2.Welcome):
        return coordinator_pb2.ConnectResponse(welcome=message)
    return coordinator_pb2.ConnectResponse(command=command_to_wire(message))
