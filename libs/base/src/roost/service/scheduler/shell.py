"""The asyncio driver of the pure `Decider`: feeds it requests, events and timer ticks, and executes its effects.

Observers see every input and output in order. The timer is armed whenever the scheduler has a deadline. A caller that disconnects cancels
its ticket.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, cast

from roost.cluster.errors import RoostError
from roost.cluster.view import ClusterView
from roost.placement.decider import Decider
from roost.placement.decision import Decision
from roost.placement.effects import AnswerEffect, Effect, Errand
from roost.placement.inputs import Fact
from roost.placement.placer import Placer
from roost.placement.plans.background import BackgroundPlanner
from roost.placement.queueing.model_queue import Ticket
from roost.placement.request import PlacementRequest
from roost.service.scheduler.observers import Observer, calls
from roost.service.scheduler.watchers import ChangeNotifier

FIRST_WORD_S: Final = 0.1  # delay before the first queue position update; clients abandon a scheduler that is silent for 0.25 s
NEXT_WORD_S: Final = 1.0

Clock = Callable[[], float]
"""Monotonic seconds."""


class QueuePosition(NamedTuple):
    """A queued request's position: the requests ahead of it, and the seconds until its model is loaded (0.0 if loaded or unknown)."""

    ahead: int
    eta_s: float


Tell = Callable[[QueuePosition], Awaitable[None]]


class DeciderShell:
    """Drives a `Decider`. Use from one event loop only.

    `load` sends commands to workers, and may be None if the config disables them. `refresh`, if set, is called with the time before each
    read of the view, to apply deferred updates.
    """

    def __init__(
        self, decider: Decider, *, clock: Clock, taps: Sequence[Observer] = (), load: Callable[[Errand], None] | None = None
    ) -> None:
        self.decider = decider
        self.changes = ChangeNotifier()
        self.refresh: Callable[[float], None] | None = None
        self._clock = clock
        self._load = load
        self._answers: dict[Ticket, asyncio.Future[Decision]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._rings_at = math.inf
        self._heard = cast("list[Callable[[Fact, float, Sequence[Effect]], None]]", calls(taps, Observer.heard.__name__))
        self._asked = cast(
            "list[Callable[[PlacementRequest, float, Decision | Ticket | RoostError, float], None]]", calls(taps, Observer.asked.__name__)
        )
        self._previewed = cast(
            "list[Callable[[PlacementRequest, float, Decision | RoostError], None]]", calls(taps, Observer.previewed.__name__)
        )
        self._gave_up = cast("list[Callable[[Ticket, float], None]]", calls(taps, Observer.gave_up.__name__))
        self._rang = cast("list[Callable[[float, Sequence[Effect]], None]]", calls(taps, Observer.rang.__name__))

    @property
    def now(self) -> float:
        return self._clock()

    @property
    def view(self) -> ClusterView:
        """The cluster view, with deferred updates applied."""
        if self.refresh is not None:
            self.refresh(self._clock())
        return self.decider.view

    @property
    def placer(self) -> Placer:
        return self.decider.placer

    @property
    def initiative(self) -> BackgroundPlanner:
        """The background planner, which proposes loads and moves."""
        return self.decider.planning.initiative

    @property
    def awaits_news(self) -> bool:
        """Whether worker updates must be applied immediately. Otherwise they can be deferred until the next request."""
        return self.decider.awaits_news

    # --- requests ---------------------------------------------------------------------------------

    def ask(self, request: PlacementRequest) -> Decision | Ticket:
        """Schedule a request. Return the decision, or a ticket to pass to `wait_for_decision` or `release_ticket`. Raises RoostError."""
        clock = self._clock
        now = clock()
        if self.refresh is not None:
            self.refresh(now)
        try:
            answer = self.decider.ask(request, now)
        except RoostError as refusal:
            for tap in self._asked:
                tap(request, now, refusal, clock() - now)
            raise
        if type(answer) is Ticket:
            self._answers[answer] = asyncio.get_running_loop().create_future()
        elapsed_s = clock() - now
        for tap in self._asked:
            tap(request, now, answer, elapsed_s)
        if effects := self.decider.effects():
            self._carry_out(effects)
        if type(answer) is Ticket:
            self._set_timer(now)
        else:
            self.changes.announce()
        return answer

    def preview(self, request: PlacementRequest) -> Decision:
        """Return where the request would run, without changing any state. Raises like `Decider.preview`."""
        now = self._clock()
        if self.refresh is not None:
            self.refresh(now)
        try:
            answer = self.decider.preview(request, now)
        except RoostError as refusal:
            self._tell_previewed(request, now, refusal)
            raise
        self._tell_previewed(request, now, answer)
        return answer

    def _tell_previewed(self, request: PlacementRequest, now: float, answer: Decision | RoostError) -> None:
        for tap in self._previewed:
            tap(request, now, answer)

    async def answer(self, ticket: Ticket, tell: Tell | None = None) -> Decision:
        """Wait for a queued request's decision, calling `on_position` periodically with its queue position.

        Raises NoWorkers on a queue timeout, ServerStopping, and any scheduling error.
        """
        answer = self._answers[ticket]
        try:
            if tell is not None:
                pause_s = FIRST_WORD_S
                while not (await asyncio.wait({answer}, timeout=pause_s))[0]:
                    await tell(QueuePosition(*self.decider.waiting.standing(ticket, self._clock())))
                    pause_s = NEXT_WORD_S
            return await answer
        finally:
            self.give_up(ticket)

    def give_up(self, ticket: Ticket) -> None:
        """Release a ticket, removing its request from the queue if it is still there. Idempotent."""
        if self._answers.pop(ticket, None) is None:
            return
        now = self._clock()
        if self.decider.give_up(ticket, now):
            for tap in self._gave_up:
                tap(ticket, now)

    def withdraw(self, ticket: Ticket) -> None:
        """Cancel the `wait_for_decision` call of a ticket."""
        answer = self._answers.get(ticket)
        if answer is not None:  # otherwise the response is already being sent
            answer.cancel()

    def send_away(self, why: RoostError) -> None:
        """Fail all queued requests with `why`, so that their clients can try another scheduler."""
        for answer in self._answers.values():
            if not answer.done():
                answer.set_exception(why)

    # --- events -----------------------------------------------------------------------------------

    def hear(self, fact: Fact, now: float | None = None) -> bool:
        """Apply a cluster event. Return False if it changed nothing. Raises NoCapacity if a report exceeds the worker limit."""
        at = self._clock() if now is None else now
        is_new = False
        try:
            is_new = self.decider.hear(fact, at)
        finally:
            effects = self.decider.effects()
            for tap in self._heard:
                tap(fact, at, effects)
        if effects:
            self._carry_out(effects)
        if self.decider.waiting.count:
            self._set_timer(at)
        if is_new:
            self.changes.announce()
        return is_new

    def _ring(self) -> None:
        self._timer, self._rings_at = None, math.inf
        now = self._clock()
        if self.refresh is not None:
            self.refresh(now)
        self.decider.handle_timer(now)
        effects = self.decider.effects()
        for tap in self._rang:
            tap(now, effects)
        self._carry_out(effects)
        self._set_timer(now)
        self.changes.announce()

    def _set_timer(self, now: float) -> None:
        at = self.decider.next_timer()
        if at is None or at >= self._rings_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._rings_at = at
        self._timer = asyncio.get_running_loop().call_later(max(0.0, at - now), self._ring)

    # --- effects ----------------------------------------------------------------------------------

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, AnswerEffect):
                self._tell(effect)
            elif isinstance(effect, Errand) and self._load is not None:
                self._load(effect)

    def _tell(self, answered: AnswerEffect) -> None:
        answer = self._answers.get(answered.ticket)
        if answer is None or answer.done():
            return
        if isinstance(answered.result, RoostError):
            answer.set_exception(answered.result)
        else:
            answer.set_result(answered.result)

    def close(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()

    def __repr__(self) -> str:
        return f"<DeciderShell {self.decider!r}, {len(self._answers)} wait, {self.changes!r}>"
