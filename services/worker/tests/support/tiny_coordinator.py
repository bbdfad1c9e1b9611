"""A stand-in coordinator that records a worker's messages and sends the test's commands."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import grpc
from hang_timeout import HANG_TIMEOUT_S

from roost.cluster.errors import WorkerSuperseded
from roost.infra.codec.report_deltas import ReportReader
from roost.infra.codec.workers import state_to_wire
from roost.infra.errors import to_rpc_status, to_trailers
from roost.v1 import coordinator_pb2, coordinator_pb2_grpc, messages_pb2, scheduler_pb2, scheduler_pb2_grpc


@dataclass
class Stream:
    """The coordinator's end of one worker stream."""

    reports: list[messages_pb2.WorkerLoadReport] = field(default_factory=list)
    sent: list[messages_pb2.WorkerLoadReport] = field(default_factory=list)  # as on the wire
    results: list[coordinator_pb2.CommandResult] = field(default_factory=list)
    commands: asyncio.Queue[coordinator_pb2.Command | None] = field(default_factory=asyncio.Queue)
    is_over: bool = False

    def outcomes(self) -> list[str]:
        return [outcome.decision_id for report in self.reports for outcome in report.outcomes]


def whole_report(reader: ReportReader, report: messages_pb2.WorkerLoadReport) -> messages_pb2.WorkerLoadReport:
    """Return a stream's next report, with what a delta leaves out."""
    state = reader.read(report)
    return state_to_wire(state) if report.base_sequence else report


class TinyCoordinator(coordinator_pb2_grpc.CoordinatorServicer):
    """A stand-in coordinator.

    `living_epoch`: the worker epoch considered alive; streams with earlier epochs are rejected.
    """

    def __init__(self) -> None:
        self.living_epoch = 0
        self.streams: list[Stream] = []
        self._changed = asyncio.Event()

    async def Connect(
        self,
        request_iterator: AsyncIterator[coordinator_pb2.ConnectRequest],
        context: grpc.aio.ServicerContext[coordinator_pb2.ConnectRequest, coordinator_pb2.ConnectResponse],
    ) -> AsyncIterator[coordinator_pb2.ConnectResponse]:
        stream = Stream()
        self.streams.append(stream)
        reading = asyncio.ensure_future(self._read(stream, request_iterator))
        try:
            await self.until(lambda: bool(stream.reports))
            epoch = stream.reports[0].epoch
            if epoch < self.living_epoch:
                rejection = to_rpc_status(WorkerSuperseded("worker-1", epoch, self.living_epoch))
                await context.abort(grpc.StatusCode.ABORTED, rejection.message, to_trailers(rejection))
            yield coordinator_pb2.ConnectResponse(welcome=coordinator_pb2.Welcome(coordinator_epoch=1, dead_after_s=10, takes_changes=True))
            while (command := await stream.commands.get()) is not None:
                yield coordinator_pb2.ConnectResponse(command=command)
        finally:
            reading.cancel()
            stream.is_over = True
            self._changed.set()

    async def _read(self, stream: Stream, messages: AsyncIterator[coordinator_pb2.ConnectRequest]) -> None:
        reader = ReportReader()
        async for message in messages:
            if message.WhichOneof("message") == "report":
                stream.sent.append(message.report)
                stream.reports.append(whole_report(reader, message.report))
            else:
                stream.results.append(message.result)
            self._changed.set()
        stream.commands.put_nowait(None)

    async def until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not holds():
                self._changed.clear()
                await self._changed.wait()

    async def until_reported(self, holds: Callable[[messages_pb2.WorkerLoadReport], bool]) -> messages_pb2.WorkerLoadReport:
        """Wait until the latest report meets the condition, and return it."""
        await self.until(lambda: bool(self.streams) and bool(self.streams[-1].reports) and holds(self.streams[-1].reports[-1]))
        return self.streams[-1].reports[-1]

    async def command(self, **action: object) -> coordinator_pb2.CommandResult:
        """Sends a command on the last stream and returns its result."""
        stream = self.streams[-1]
        command_id = f"command-{len(stream.results) + 1}"
        stream.commands.put_nowait(coordinator_pb2.Command(command_id=command_id, **action))  # type: ignore[arg-type]
        await self.until(lambda: any(result.command_id == command_id for result in stream.results))
        return stream.results[-1]

    async def ReportLoad(
        self, request: coordinator_pb2.ReportLoadRequest, context: grpc.ServicerContext
    ) -> coordinator_pb2.ReportLoadResponse:
        raise NotImplementedError

    async def LoadModel(
        self, request: coordinator_pb2.LoadModelRequest, context: grpc.ServicerContext
    ) -> coordinator_pb2.LoadModelResponse:
        raise NotImplementedError

    async def UnloadModel(
        self, request: coordinator_pb2.UnloadModelRequest, context: grpc.ServicerContext
    ) -> coordinator_pb2.UnloadModelResponse:
        raise NotImplementedError

    async def UnpinModel(
        self, request: coordinator_pb2.UnpinModelRequest, context: grpc.ServicerContext
    ) -> coordinator_pb2.UnpinModelResponse:
        raise NotImplementedError

    async def DrainWorker(
        self, request: coordinator_pb2.DrainWorkerRequest, context: grpc.ServicerContext
    ) -> coordinator_pb2.DrainWorkerResponse:
        raise NotImplementedError

    async def Plan(self, request: coordinator_pb2.PlanRequest, context: grpc.ServicerContext) -> coordinator_pb2.PlanResponse:
        raise NotImplementedError

    async def Forecast(self, request: coordinator_pb2.ForecastRequest, context: grpc.ServicerContext) -> coordinator_pb2.ForecastResponse:
        raise NotImplementedError


class TinyScheduler(scheduler_pb2_grpc.SchedulerServicer):
    """Routes every request to worker-1, except those for model "nothing". Knows the addresses of its coordinator's workers."""

    def __init__(self, coordinator: TinyCoordinator) -> None:
        self._coordinator = coordinator

    async def Schedule(self, request: scheduler_pb2.ScheduleRequest, context: grpc.ServicerContext) -> scheduler_pb2.ScheduleResponse:
        if request.model_required == "nothing":
            await context.abort(grpc.StatusCode.NOT_FOUND, "no catalogue knows it")
        return scheduler_pb2.ScheduleResponse(
            worker_id="worker-1",
            action=scheduler_pb2.ACTION_COLD_START,
            estimated_wait_time=0.25,
            reason="worker-1 will load it",
            request_id=request.request_id,
            plane=scheduler_pb2.PLANE_CENTRAL,
        )

    def ScheduleStream(
        self, request_iterator: AsyncIterator[scheduler_pb2.ScheduleStreamRequest], context: grpc.ServicerContext
    ) -> AsyncIterator[scheduler_pb2.ScheduleStreamResponse]:
        raise NotImplementedError

    async def GetClusterState(
        self, request: scheduler_pb2.GetClusterStateRequest, context: grpc.ServicerContext
    ) -> scheduler_pb2.GetClusterStateResponse:
        reports = [stream.reports[0] for stream in self._coordinator.streams if stream.reports[0].node_id == request.worker]
        return scheduler_pb2.GetClusterStateResponse(workers=[scheduler_pb2.WorkerView(report=report) for report in reports])

    def WatchClusterState(
        self, request: scheduler_pb2.WatchClusterStateRequest, context: grpc.ServicerContext
    ) -> AsyncIterator[scheduler_pb2.WatchClusterStateResponse]:
        raise NotImplementedError

    async def ExplainDecision(
        self, request: scheduler_pb2.ExplainDecisionRequest, context: grpc.ServicerContext
    ) -> scheduler_pb2.ExplainDecisionResponse:
        raise NotImplementedError


@asynccontextmanager
async def listening(port: int = 0) -> AsyncIterator[tuple[TinyCoordinator, int]]:
    """Yield a coordinator on loopback and its port. Exiting breaks every stream at once, as a killed process would."""
    coordinator = TinyCoordinator()
    server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
    coordinator_pb2_grpc.add_CoordinatorServicer_to_server(coordinator, server)
    scheduler_pb2_grpc.add_SchedulerServicer_to_server(TinyScheduler(coordinator), server)
    port = server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    try:
        yield coordinator, port
    finally:
        await server.stop(None)
