"""Drive one scheduler process (`roost.placement.decider`) in virtual time: pass it requests and events, and perform its effects."""

from __future__ import annotations

import math
from collections.abc import Callable

from roost.cluster.errors import RoostError
from roost.placement.decider import Decider
from roost.placement.decision import Decision
from roost.placement.effects import AnswerEffect, ChangedEffect, Effect, Errand
from roost.placement.inputs import Fact
from roost.placement.queueing.model_queue import Ticket
from roost.placement.request import PlacementRequest
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.planes.base import SchedulerClient


def _nobody(_effect: object) -> None:
    """Ignore the effect."""


class SimScheduler:
    """A scheduler in a simulation. `load` sends its commands to workers, and `changed` receives worker liveness changes.

    `refresh` is called before the view is read, and `decided` is called with each decision.
    """

    def __init__(
        self, agenda: EventQueue, decider: Decider, *, load: Callable[[Errand], None], changed: Callable[[ChangedEffect], None] = _nobody
    ) -> None:
        self.is_up = True
        self.decider = decider
        self.refresh: Callable[[], None] = lambda: None
        self.decided: Callable[[PlacementRequest, Decision], None] | None = None
        self._agenda = agenda
        self._load = load
        self._changed = changed
        self._callers: dict[Ticket, tuple[SimRequest, SchedulerClient]] = {}
        self._wakes_at = math.inf

    @property
    def awaits_news(self) -> bool:
        return self.decider.awaits_news

    def ask(self, flight: SimRequest, request: PlacementRequest, asker: SchedulerClient) -> None:
        """Schedule or queue a request. The result goes to `client`."""
        flight.waited_for_load = False
        self.refresh()
        try:
            answer = self.decider.ask(request, self._agenda.now)
        except RoostError as error:
            asker.refused(flight, error)
            return
        if isinstance(answer, Ticket):
            self._callers[answer] = (flight, asker)
            self._carry_out()
        else:
            for effect in self.decider.effects():
                self._do(effect)
            if self.decided is not None:
                self.decided(request, answer)
            asker.decided(flight, answer)

    def hear(self, fact: Fact, now: float) -> bool:
        """Pass an event to the scheduler and perform its effects. Return False if the event changed nothing."""
        is_new = self.decider.hear(fact, now)
        self._carry_out()
        return is_new

    def fall(self) -> list[tuple[SimRequest, SchedulerClient]]:
        """Stop the scheduler, and return the queued requests with their clients."""
        self.is_up = False
        callers, self._callers = list(self._callers.values()), {}
        return callers

    def _carry_out(self) -> None:
        for effect in self.decider.effects():
            self._do(effect)
        if self._callers:
            at = self.decider.next_timer()
            if at is not None and at < self._wakes_at:
                self._wakes_at = at
                self._agenda.at(at, self._wake, at)

    def _do(self, effect: Effect) -> None:
        if isinstance(effect, AnswerEffect):
            if self.decided is not None and not isinstance(effect.result, RoostError):
                self.decided(effect.ticket.request, effect.result)
            caller = self._callers.pop(effect.ticket, None)
            if caller is not None:
                self._tell(*caller, effect.result)
        elif isinstance(effect, Errand):
            self._load(effect)
        else:
            self._changed(effect)

    def _tell(self, flight: SimRequest, asker: SchedulerClient, result: Decision | RoostError) -> None:
        if isinstance(result, RoostError):
            asker.refused(flight, result)
        else:
            flight.waited_for_load = result.waited_for_load
            asker.decided(flight, result)

    def _wake(self, at: float) -> None:
        if at == self._wakes_at and self.is_up:
            self._wakes_at = math.inf
            self.refresh()
            self.decider.handle_timer(self._agenda.now)
            self._carry_out()

    def __repr__(self) -> str:
        return f"<SimScheduler {self.decider!r}, {len(self._callers)} queued>"
