"""gRPC handlers of `roost.v1.Scheduler`, which translate between protobuf and `SchedulerApi`."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import suppress

from grpc import aio

from roost.cluster.errors import RoostError
from roost.cluster.limits import MAX_SIDECARS
from roost.cluster.names import check_request_id
from roost.scheduler.api import SchedulerApi
from roost.scheduler.codec import ScheduleStreamCodec, watch_interval
from roost.scheduler.spans import ScheduleSpans, export_schedule_span
from roost.scheduler.state_codec import AddOutcomes, SchedulerState, cluster_state_to_wire, record_to_wire
from roost.service.auth.revocations import RevokedCertificates
from roost.service.codec.decisions import decision_to_wire, request_from_wire
from roost.service.rpc.eager import eager
from roost.service.rpc.incoming import Incoming
from roost.service.rpc.streams import open_poster, open_writer
from roost.service.telemetry.tracing import Spans
from roost.v1 import scheduler_pb2, scheduler_pb2_grpc

LISTED_OUTCOMES_S = 0.5  # that a listing waits for other sidecars; the shell's completion uses it too

UnaryContext = aio.ServicerContext[scheduler_pb2.ScheduleRequest, scheduler_pb2.ScheduleResponse]
StreamContext = aio.ServicerContext[scheduler_pb2.ScheduleStreamRequest, scheduler_pb2.ScheduleStreamResponse]
StateContext = aio.ServicerContext[scheduler_pb2.GetClusterStateRequest, scheduler_pb2.GetClusterStateResponse]
ExplainContext = aio.ServicerContext[scheduler_pb2.ExplainDecisionRequest, scheduler_pb2.ExplainDecisionResponse]
RevocationContext = aio.ServicerContext[scheduler_pb2.GetRevocationRequest, scheduler_pb2.GetRevocationResponse]
WatchContext = aio.ServicerContext[scheduler_pb2.WatchClusterStateRequest, scheduler_pb2.WatchClusterStateResponse]


class SchedulerServicer(scheduler_pb2_grpc.SchedulerServicer):
    """The gRPC handlers of `roost.v1.Scheduler`. `plane` tells clients whether a coordinator or a gossip sidecar responded.

    `sidecars` lists up to a given number of the cluster's sidecars. `revoked` is the list of the cluster's CA, if it has one.
    """

    def __init__(
        self,
        api: SchedulerApi,
        *,
        plane: scheduler_pb2.Plane.ValueType,
        spans: Spans | None = None,
        add_outcomes: AddOutcomes | None = None,
        sidecars: Callable[[int], scheduler_pb2.Sidecars] | None = None,
        revoked: RevokedCertificates | None = None,
    ) -> None:
        self._api = api
        self._revoked = revoked
        self._sidecars = sidecars
        self._add_outcomes = add_outcomes
        self._plane = plane
        self._spans = Spans() if spans is None else spans
        self._request_numbers = itertools.count(1)

    @eager
    async def Schedule(self, request: scheduler_pb2.ScheduleRequest, context: UnaryContext) -> scheduler_pb2.ScheduleResponse:
        if request.traceparent and self._spans.is_sampled(request.traceparent):
            return await self._traced(request, context)
        placement_request = request_from_wire(request, "" if request.request_id else f"r{next(self._request_numbers)}")
        decision = self._api.preview(placement_request) if request.dry_run else await self._api.schedule(placement_request)
        return decision_to_wire(decision, self._plane)

    async def _traced(self, request: scheduler_pb2.ScheduleRequest, context: UnaryContext) -> scheduler_pb2.ScheduleResponse:
        began_s, traceparent, response, error_reason = time.time(), request.traceparent, scheduler_pb2.ScheduleResponse(), "cancelled"
        request.traceparent = ""
        try:
            response, error_reason = await self.Schedule(request, context), ""
        except RoostError as error:
            error_reason = error.reason
            raise
        finally:
            export_schedule_span(self._spans, traceparent, began_s, response, error_reason)
        return response

    async def ScheduleStream(  # type: ignore[override]  # a coroutine, not a generator: see `streams`
        self, request_iterator: AsyncIterable[scheduler_pb2.ScheduleStreamRequest], context: StreamContext
    ) -> None:
        stream = ScheduleStreamCodec(await open_poster(context), self._plane, ScheduleSpans(self._spans))
        await self._api.stream(Incoming(request_iterator, stream.read).each, stream.post)

    async def GetClusterState(
        self, request: scheduler_pb2.GetClusterStateRequest, context: StateContext
    ) -> scheduler_pb2.GetClusterStateResponse:
        state = self._api.state()
        return cluster_state_to_wire(state, self._plane, request)

    async def GetRevocation(
        self, request: scheduler_pb2.GetRevocationRequest, context: RevocationContext
    ) -> scheduler_pb2.GetRevocationResponse:
        cutoff = 0 if self._revoked is None else self._revoked.cutoff(f"worker/{request.worker_id}")
        return scheduler_pb2.GetRevocationResponse(cutoff=cutoff, plane=self._plane)

    async def WatchClusterState(  # type: ignore[override]  # a coroutine, not a generator: see `streams`
        self, request: scheduler_pb2.WatchClusterStateRequest, context: WatchContext
    ) -> None:
        interval_s = watch_interval(request.interval_s)
        send = await open_writer(context)

        def write(state: SchedulerState) -> Awaitable[None]:
            return send(scheduler_pb2.WatchClusterStateResponse(state=cluster_state_to_wire(state, self._plane)))

        await self._api.watch(interval_s, write)

    async def ExplainDecision(
        self, request: scheduler_pb2.ExplainDecisionRequest, context: ExplainContext
    ) -> scheduler_pb2.ExplainDecisionResponse:
        records = self._api.explain(check_request_id(request.request_id))
        wall_offset_s = time.time() - self._api.now
        wires = [record_to_wire(record, self._plane, wall_offset_s=wall_offset_s) for record in records]
        if self._add_outcomes is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if request.request_id else LISTED_OUTCOMES_S):
                    await self._add_outcomes(wires)
        sidecars = None if request.request_id or self._sidecars is None else self._sidecars(MAX_SIDECARS)
        return scheduler_pb2.ExplainDecisionResponse(records=wires, sidecars=sidecars)
