"""gRPC handlers of `roost.v1.Scheduler`, which translate between protobuf and `SchedulerApi`."""

from __future__ import annotations

import itertools
import time
from collections.abc import AsyncIterable, Awaitable

from grpc import aio

from roost.cluster.errors import RoostError
from roost.service.codec.decisions import decision_to_wire, request_from_wire
from roost.service.rpc.eager import prompt
from roost.service.rpc.incoming import Incoming
from roost.service.rpc.streams import open_poster, open_writer
from roost.service.scheduler.api import SchedulerApi
from roost.service.scheduler.codec import ScheduleStreamCodec, watch_interval
from roost.service.scheduler.explain_codec import explained_from_wire, record_to_wire
from roost.service.scheduler.knowledge import SchedulerState
from roost.service.scheduler.spans import ScheduleSpans, tell
from roost.service.scheduler.state_codec import cluster_state_to_wire
from roost.service.telemetry.tracing import Spans
from roost.v1 import scheduler_pb2, scheduler_pb2_grpc

UnaryContext = aio.ServicerContext[scheduler_pb2.ScheduleRequest, scheduler_pb2.ScheduleResponse]
StreamContext = aio.ServicerContext[scheduler_pb2.ScheduleStreamRequest, scheduler_pb2.ScheduleStreamResponse]
StateContext = aio.ServicerContext[scheduler_pb2.GetClusterStateRequest, scheduler_pb2.GetClusterStateResponse]
ExplainContext = aio.ServicerContext[scheduler_pb2.ExplainDecisionRequest, scheduler_pb2.ExplainDecisionResponse]
WatchContext = aio.ServicerContext[scheduler_pb2.WatchClusterStateRequest, scheduler_pb2.WatchClusterStateResponse]


class SchedulerServicer(scheduler_pb2_grpc.SchedulerServicer):
    """Serves `roost.v1.Scheduler`. `plane` is reported in each response."""

    def __init__(self, desk: SchedulerApi, *, kind: scheduler_pb2.Plane.ValueType, spans: Spans | None = None) -> None:
        self._desk = desk
        self._kind = kind
        self._spans = Spans() if spans is None else spans
        self._unnamed = itertools.count(1)

    @prompt
    async def Schedule(self, request: scheduler_pb2.ScheduleRequest, context: UnaryContext) -> scheduler_pb2.ScheduleResponse:
        if request.traceparent and self._spans.wants(request.traceparent):
            return await self._traced(request, context)
        question = request_from_wire(request, "" if request.request_id else f"r{next(self._unnamed)}")
        decision = self._desk.preview(question) if request.dry_run else await self._desk.ask(question)
        return decision_to_wire(decision, self._kind)

    async def _traced(self, request: scheduler_pb2.ScheduleRequest, context: UnaryContext) -> scheduler_pb2.ScheduleResponse:
        began_s, traceparent, answer, refusal = time.time(), request.traceparent, scheduler_pb2.ScheduleResponse(), "cancelled"
        request.traceparent = ""
        try:
            answer, refusal = await self.Schedule(request, context), ""
        except RoostError as error:
            refusal = error.reason
            raise
        finally:
            tell(self._spans, traceparent, began_s, answer, refusal)
        return answer

    async def ScheduleStream(  # type: ignore[override]  # a coroutine, not a generator: see `streams`
        self, request_iterator: AsyncIterable[scheduler_pb2.ScheduleStreamRequest], context: StreamContext
    ) -> None:
        stream = ScheduleStreamCodec(await open_poster(context), self._kind, ScheduleSpans(self._spans))
        await self._desk.stream(Incoming(request_iterator, stream.read).each, stream.post)

    async def GetClusterState(
        self, request: scheduler_pb2.GetClusterStateRequest, context: StateContext
    ) -> scheduler_pb2.GetClusterStateResponse:
        known = self._desk.state()
        return cluster_state_to_wire(known, self._kind, request)

    async def WatchClusterState(  # type: ignore[override]  # a coroutine, not a generator: see `streams`
        self, request: scheduler_pb2.WatchClusterStateRequest, context: WatchContext
    ) -> None:
        interval_s = watch_interval(request.interval_s)
        send = await open_writer(context)

        def write(known: SchedulerState) -> Awaitable[None]:
            return send(scheduler_pb2.WatchClusterStateResponse(state=self._state(known)))

        await self._desk.watch(interval_s, write)

    async def ExplainDecision(
        self, request: scheduler_pb2.ExplainDecisionRequest, context: ExplainContext
    ) -> scheduler_pb2.ExplainDecisionResponse:
        records = self._desk.explain(explained_from_wire(request))
        wall_offset_s = time.time() - self._desk.now
        return scheduler_pb2.ExplainDecisionResponse(
            records=[record_to_wire(record, self._kind, wall_offset_s=wall_offset_s) for record in records]
        )

    def _state(self, known: SchedulerState) -> scheduler_pb2.GetClusterStateResponse:
        return cluster_state_to_wire(known, self._kind)
