"""The asyncio driver of the scheduler state machine (`Decider`): feeds it requests, events and timer ticks, and performs its actions.

Observers see every input and output in order. The timer is armed whenever the scheduler has a deadline. When a caller disconnects, its
request is removed from the queue.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError, UnknownModel
from roost.cluster.view import ClusterView
from roost.scheduler.decider import Decider
from roost.scheduler.effects import CommandEffect, Effect, ResultEffect
from roost.scheduler.inputs import SchedulerInput
from roost.scheduler.placer import Placer
from roost.scheduler.plans.background import BackgroundPlanner
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler_driver.observers import Observer, overridden_methods
from roost.scheduler_driver.watchers import ChangeNotifier

FIRST_POSITION_UPDATE_S: Final = 0.1  # delay before the first queue position update; clients abandon a scheduler that is silent for 0.25 s
POSITION_UPDATE_INTERVAL_S: Final = 1.0
QUICK_UPDATES: Final = 3  # of a request that waits long; with the last, a gateway starts its stream
LONG_WAIT_UPDATE_S: Final = 20.0

Clock = Callable[[], float]
"""Monotonic seconds."""


class QueuePosition(NamedTuple):
    """A queued request's position: the requests ahead of it, and the seconds until its model is loaded (0.0 if loaded or unknown)."""

    ahead: int
    eta_s: float


PositionCallback = Callable[[QueuePosition], Awaitable[None]]


class DeciderShell:
    """Runs the scheduler's state machine on one asyncio event loop.

    `load` sends the scheduler's commands, such as model loads, to workers. A gossip sidecar sets `refresh`, which applies buffered worker
    updates just before the scheduler reads worker state.
    """

    def __init__(
        self,
        decider: Decider,
        *,
        clock: Clock,
        observers: Sequence[Observer] = (),
        load: Callable[[CommandEffect], None] | None = None,
        why_skipped: Callable[[str], str] | None = None,
    ) -> None:
        self.decider = decider
        self.changes = ChangeNotifier()
        self.refresh: Callable[[float], None] | None = None
        self._clock = clock
        self._load = load
        self._why_skipped = why_skipped
        self._futures: dict[Ticket, asyncio.Future[Decision]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._event_callbacks = overridden_methods(observers, Observer.record_event)
        self._request_callbacks = overridden_methods(observers, Observer.record_request)
        self._preview_callbacks = overridden_methods(observers, Observer.record_dry_run)
        self._cancel_callbacks = overridden_methods(observers, Observer.record_cancel)
        self._timer_callbacks = overridden_methods(observers, Observer.record_timer)

    @property
    def now(self) -> float:
        return self._clock()

    @property
    def view(self) -> ClusterView:
        """The scheduler's table of all workers' last reported states, after applying any pending updates."""
        if self.refresh is not None:
            self.refresh(self._clock())
        return self.decider.view

    @property
    def placer(self) -> Placer:
        return self.decider.placer

    @property
    def planner(self) -> BackgroundPlanner:
        """The component that proposes model loads and migrations in the background, independently of individual requests."""
        return self.decider.planner.background

    @property
    def needs_immediate_updates(self) -> bool:
        """Whether queued requests need worker state updates immediately. If False, updates may wait until the next request arrives."""
        return self.decider.needs_immediate_updates

    # --- requests ---------------------------------------------------------------------------------

    def schedule(self, request: PlacementRequest) -> Decision | Ticket:
        """Return the request's routing decision or, if it was queued, a ticket to pass to `wait_for_decision`. Raises RoostError."""
        clock = self._clock
        now = clock()
        if self.refresh is not None:
            self.refresh(now)
        try:
            result = self.decider.schedule(request, now)
        except RoostError as rejection:
            for callback in self._request_callbacks:
                callback(request, now, rejection, clock() - now)
            self._execute(self.decider.effects())  # a rejection may start a load for the retry
            self._explain_unknown(rejection)
            raise
        if type(result) is Ticket:
            self._futures[result] = asyncio.get_running_loop().create_future()
        elapsed_s = clock() - now
        for callback in self._request_callbacks:
            callback(request, now, result, elapsed_s)
        if effects := self.decider.effects():
            self._execute(effects)
        if type(result) is Ticket:
            self._set_timer(now)
        else:
            self.changes.announce()
        return result

    def preview(self, request: PlacementRequest) -> Decision:
        """Return the worker that the request would be routed to, without changing any state. Raises RoostError if it would be rejected."""
        now = self._clock()
        if self.refresh is not None:
            self.refresh(now)
        try:
            result = self.decider.preview(request, now)
        except RoostError as rejection:
            self._notify_preview(request, now, rejection)
            self._explain_unknown(rejection)
            raise
        self._notify_preview(request, now, result)
        return result

    def _explain_unknown(self, rejection: RoostError) -> None:
        """Raise UnknownModel with the reason, if the request has named a file that was found and left out."""
        if isinstance(rejection, UnknownModel) and self._why_skipped is not None and (why := self._why_skipped(rejection.name)):
            raise UnknownModel(rejection.name, rejection.nearest, why) from rejection

    def _notify_preview(self, request: PlacementRequest, now: float, result: Decision | RoostError) -> None:
        for callback in self._preview_callbacks:
            callback(request, now, result)

    async def wait_for_decision(self, ticket: Ticket, on_position: PositionCallback | None = None, *, waits_long: bool = False) -> Decision:
        """Wait for a queued request's decision, calling `on_position` periodically with its queue position.

        Raises NoWorkers on a queue timeout, ServerStopping, and any scheduling error.
        """
        future = self._futures[ticket]
        try:
            if on_position is not None:
                pause_s, updates = FIRST_POSITION_UPDATE_S, 0
                while not (await asyncio.wait({future}, timeout=pause_s))[0]:
                    await on_position(QueuePosition(*self.decider.queue_position(ticket, self._clock())))
                    updates += 1
                    pause_s = LONG_WAIT_UPDATE_S if waits_long and updates >= QUICK_UPDATES else POSITION_UPDATE_INTERVAL_S
            return await future
        finally:
            self.release_ticket(ticket)

    def release_ticket(self, ticket: Ticket) -> None:
        """Forget the queued request that `ticket` identifies, and remove it from the queue if it is still there. Idempotent."""
        future = self._futures.pop(ticket, None)
        if future is None:
            return
        if future.done() and not future.cancelled():
            future.exception()  # asyncio would log a rejection that its caller left before reading
        now = self._clock()
        if self.decider.cancel(ticket, now):
            for callback in self._cancel_callbacks:
                callback(ticket, now)

    def withdraw(self, ticket: Ticket) -> None:
        """Cancel a queued request because its client no longer wants a worker."""
        future = self._futures.get(ticket)
        if future is not None:  # otherwise the response is already being sent
            future.cancel()

    def reject_queued(self, why: RoostError) -> None:
        """Fail all queued requests with `why`, so that their clients can try another scheduler."""
        for future in self._futures.values():
            if not future.done():
                future.set_exception(why)

    # --- events -----------------------------------------------------------------------------------

    def handle_event(self, event: SchedulerInput, now: float | None = None) -> bool:
        """Pass an event, such as a worker's report or a lost stream, to the scheduler. Return False if it changed nothing.

        Raises NoCapacity if a new worker reports when the cluster already has the maximum number of workers.
        """
        at = self._clock() if now is None else now
        is_new = False
        try:
            is_new = self.decider.handle_event(event, at)
        finally:
            effects = self.decider.effects()
            for callback in self._event_callbacks:
                callback(event, at, effects)
        if effects:
            self._execute(effects)
        if self.decider.has_queued:
            self._set_timer(at)
        if is_new:
            self.changes.announce()
        return is_new

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, math.inf
        now = self._clock()
        if self.refresh is not None:
            self.refresh(now)
        self.decider.handle_timer(now)
        effects = self.decider.effects()
        for callback in self._timer_callbacks:
            callback(now, effects)
        self._execute(effects)
        self._set_timer(now)
        self.changes.announce()

    def _set_timer(self, now: float) -> None:
        at = self.decider.next_timer()
        if at is None or at >= self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = asyncio.get_running_loop().call_later(max(0.0, at - now), self._on_timer)

    # --- effects ----------------------------------------------------------------------------------

    def _execute(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, ResultEffect):
                self._resolve(effect)
            elif isinstance(effect, CommandEffect) and self._load is not None:
                self._load(effect)

    def _resolve(self, effect: ResultEffect) -> None:
        future = self._futures.get(effect.ticket)
        if future is None or future.done():
            return
        if isinstance(effect.result, RoostError):
            future.set_exception(effect.result)
        else:
            future.set_result(effect.result)

    def close(self) -> None:
        """Cancel the timer that wakes the scheduler."""
        if self._timer is not None:
            self._timer.cancel()
