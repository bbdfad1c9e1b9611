"""Observers of a scheduler's inputs and outputs, used for metrics, logging and recording. They never change its state."""

from collections.abc import Callable, Sequence
from typing import Concatenate, Protocol

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.scheduler.effects import Effect
from roost.scheduler.inputs import SchedulerInput
from roost.scheduler.queueing.model_queue import Ticket


class Observer(Protocol):
    """Callbacks that run right after each scheduler step, with the scheduler's time. Only overridden methods are called."""

    def record_event(self, event: SchedulerInput, now: float, effects: Sequence[Effect]) -> None:
        """Observe a cluster event, such as a worker report, and the actions (`effects`) that the scheduler took in response."""
        del event, now, effects

    def record_request(self, request: PlacementRequest, now: float, outcome: Decision | Ticket | RoostError, elapsed_s: float) -> None:
        """Observe a scheduling request, its outcome, and the time that the decision took."""
        del request, now, outcome, elapsed_s

    def record_dry_run(self, request: PlacementRequest, now: float, outcome: Decision | RoostError) -> None:
        """Observe a scheduling request that only previewed the routing decision, and its outcome."""
        del request, now, outcome

    def record_cancel(self, ticket: Ticket, now: float) -> None:
        """Observe that a queued request was cancelled."""
        del ticket, now

    def record_timer(self, now: float, effects: Sequence[Effect]) -> None:
        """Observe that the scheduler's timer fired, and the actions (`effects`) that the scheduler took in response."""
        del now, effects


def overridden_methods[**P](observers: Sequence[object], hook: Callable[Concatenate[Observer, P], None]) -> list[Callable[P, None]]:
    """Return the bound method of each observer that overrides `hook`, a method of `Observer`."""
    name = hook.__name__
    found = [(observer, getattr(type(observer), name, None)) for observer in observers]
    return [getattr(observer, name) for observer, method in found if method is not None and method is not hook]
