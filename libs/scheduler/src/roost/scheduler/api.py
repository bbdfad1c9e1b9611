"""Transport-independent scheduler API, called by the RPC handlers."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from roost.cluster.decision import Decision
from roost.cluster.errors import InvalidField
from roost.cluster.request import PlacementRequest
from roost.placement.explain.records import DecisionRecord
from roost.placement.queueing.model_queue import Ticket
from roost.scheduler.shell import DeciderShell
from roost.scheduler.sidecars import Sidecars
from roost.scheduler.state_codec import SchedulerState, find_records
from roost.scheduler.stream import ScheduleSession, StreamedRequest, StreamedResponse
from roost.service.auth.ownership import verified_owner
from roost.service.rpc.streams import Continuation, StopSignal, Write, stream_tasks

Check = Callable[[], object]
"""Raises if another process is the leader."""
Admit = Callable[[PlacementRequest], PlacementRequest]
"""Applies the caller's tenant limits to a request, or raises."""
ForEachRequest = Callable[[Callable[[StreamedRequest], Continuation | None]], Awaitable[None]]
"""Passes every request of a stream to its argument, like `Incoming.each`."""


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


StateFingerprint = tuple[int, ...]


def _fingerprint(state: SchedulerState) -> StateFingerprint:
    """Return a value that `watch` compares to decide when to send an update. It changes exactly when the streamed cluster state does."""
    view, placer, *_ = state
    counts = placer.statistics
    queued = sum(state.background_queued.values()), sum(placer.demand.queued_by_model.values())
    return (view.version, placer.reservations, *queued, counts.total_requests, counts.hits, counts.cold_starts, counts.joins)
