"""Serve `roost.v1.Scheduler`: `SchedulerApi` answers, and `SchedulerServicer` converts to and from protobuf."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from grpc import aio

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.limits import MAX_SIDECARS
from roost.cluster.names import check_request_id
from roost.infra.auth.revocations import RevokedCertificates
from roost.infra.auth.tenants import verified_owner
from roost.infra.codec.decisions import decision_to_wire, request_from_wire
from roost.infra.rpc.eager import eager
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.streams import Continuation, StopSignal, Write, open_poster, open_writer, stream_tasks
from roost.infra.telemetry.tracing import Spans
from roost.scheduler.explain.records import DecisionRecord
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler_driver.metrics import ScheduleSpans, export_schedule_span
from roost.scheduler_driver.shell import DeciderShell
from roost.scheduler_driver.sidecars import Sidecars
from roost.scheduler_driver.state_codec import AddOutcomes, SchedulerState, cluster_state_to_wire, find_records, record_to_wire
from roost.scheduler_driver.stream import ScheduleSession, ScheduleStreamCodec, StreamedRequest, StreamedResponse, watch_interval
from roost.v1 import scheduler_pb2, scheduler_pb2_grpc

Check = Callable[[], object]
"""Raises if another process is the leader."""
Admit = Callable[[PlacementRequest], PlacementRequest]
"""Applies the caller's tenant limits to a request, or raises."""
ForEachRequest = Callable[[Callable[[StreamedRequest], Continuation | None]], Awaitable[None]]
"""Passes every request of a stream to its argument, like `Incoming.each`."""
LISTED_OUTCOMES_S = 0.5  # that a listing waits for other sidecars; the shell's completion uses it too

UnaryContext = aio.ServicerContext[scheduler_pb2.ScheduleRequest, scheduler_pb2.ScheduleResponse]
StreamContext = aio.ServicerContext[scheduler_pb2.ScheduleStreamRequest, scheduler_pb2.ScheduleStreamResponse]
StateContext = aio.ServicerContext[scheduler_pb2.GetClusterStateRequest, scheduler_pb2.GetClusterStateResponse]
ExplainContext = aio.ServicerContext[scheduler_pb2.ExplainDecisionRequest, scheduler_pb2.ExplainDecisionResponse]
RevocationContext = aio.ServicerContext[scheduler_pb2.GetRevocationRequest, scheduler_pb2.GetRevocationResponse]
WatchContext = aio.ServicerContext[scheduler_pb2.WatchClusterStateRequest, scheduler_pb2.WatchClusterStateResponse]


class SchedulerApi:
    """The scheduler's operations, independent of gRPC. Optional callbacks: `check` verifies leadership, `admit` applies tenant rules."""

    def __init__(
        self,
        shell: DeciderShell,
        *,
        stop: StopSignal,
        sidecars: Sidecars | None = None,
        check: Check | None = None,
        admit: Admit | None = None,
    ) -> None:
        self._shell = shell
        self._check = check
        self._admit = admit
        self._stop = stop
        self._sidecars = sidecars or Sidecars()

    async def schedule(self, request: PlacementRequest) -> Decision:
        """Choose a worker for the request, waiting in the queue if necessary.

        Raises UnknownModel, ModelTooLarge, DeadlineImpossible, NoWorkers (none available, or none in time), NoCapacity, ServerStopping, and
        the errors of `check` and `admit`.
        """
        result = self._shell.schedule(self._check_and_admit(request))
        return await self._shell.wait_for_decision(result) if isinstance(result, Ticket) else result

    def preview(self, request: PlacementRequest) -> Decision:
        """Dry-run a request: return the worker that it would get. Raises what `schedule` raises, or InvalidField if it allows queueing."""
        if request.may_queue:
            raise InvalidField("allow_queueing", "cannot be combined with dry_run, which never queues; leave one of them out")
        return self._shell.preview(self._check_and_admit(request))

    def _decide(self, streamed: StreamedRequest, request: PlacementRequest) -> Decision | Ticket:
        return self.preview(request) if streamed.is_dry_run else self._shell.schedule(self._check_and_admit(request))

    def _check_and_admit(self, request: PlacementRequest) -> PlacementRequest:
        if self._check is not None:
            self._check()
        owner = verified_owner(request.cache_owner)
        if owner != request.owner:
            request = replace(request, owner=owner)
        if self._admit is not None:
            return self._admit(request)
        return request if request.tenant is None else replace(request, tenant=None, requested_priority=0)

    async def stream(self, each: ForEachRequest, post: Callable[[StreamedResponse], Continuation | None]) -> None:
        """Serve a client's stream of scheduling requests until the client closes it and none is pending. Raises ServerStopping.

        The transport supplies two functions: `each(handler)` calls the handler for every incoming request, and `post` sends a response.
        """
        async with stream_tasks() as tasks:
            watch = tasks.create_task(self._stop.raise_when_set())
            async with asyncio.TaskGroup() as waiting:  # exits when all queued requests have a response
                await each(ScheduleSession(self._decide, post, shell=self._shell, sidecars=self._sidecars, waiting=waiting).handle)
            watch.cancel()

    def state(self) -> SchedulerState:
        """Return the scheduler's current state."""
        shell = self._shell
        is_alone = not (shell.placer.is_view_shared or self._sidecars.version)
        return SchedulerState(shell.view, shell.placer, shell.now, is_alone, shell.decider.background.queued)

    async def watch(self, interval_s: float, write: Write[SchedulerState]) -> None:
        """Send the cluster state now and after each change, at most once per `interval_s`. Raises NoCapacity, ServerStopping."""
        changes = self._shell.changes
        async with stream_tasks() as tasks:
            with changes.watching():
                tasks.create_task(self._stop.raise_when_set())
                while True:
                    state = self.state()
                    mark = _fingerprint(state)
                    await write(state)
                    await asyncio.sleep(interval_s)
                    await changes.until(lambda mark=mark: _fingerprint(self.state()) != mark)  # type: ignore[misc]

    def explain(self, request_id: str) -> tuple[DecisionRecord, ...]:
        """Return a request's logged routing decisions in order, or the most recent ones for an empty id. Raises UnknownRequest."""
        return find_records(self._shell.decider, request_id)

    @property
    def now(self) -> float:
        """The current time on the scheduler's clock."""
        return self._shell.now


def _fingerprint(state: SchedulerState) -> tuple[int, ...]:
    """Return a value that `watch` compares to decide when to send an update. It changes exactly when the streamed cluster state does."""
    view, placer, *_ = state
    counts = placer.statistics
    queued = sum(state.background_queued.values()), sum(placer.demand.queued_by_model.values())
    return (view.version, placer.reservations, *queued, counts.total_requests, counts.hits, counts.cold_starts, counts.joins)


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
