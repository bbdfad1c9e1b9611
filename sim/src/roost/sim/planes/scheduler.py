"""Run one real scheduler (`roost.scheduler.decider`) in virtual time: pass it requests and events, and carry out its actions."""

import math
from collections.abc import Callable

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.scheduler.decider import Decider
from roost.scheduler.effects import CommandEffect, Effect, ResultEffect, WorkerChangedEffect
from roost.scheduler.inputs import SchedulerInput
from roost.scheduler.queueing.model_queue import Ticket
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.planes.base import SchedulerClient


def _ignore(_effect: object) -> None:
    pass


class SimScheduler:
    """Runs the production scheduler in virtual time, connected to the simulation by callbacks.

    - `send_command` delivers a command to a worker.
    - `changed` is called when a worker's liveness changes.
    - `refresh` updates the worker state before scheduling.
    - `decided` is called with each routing decision.
    """

    def __init__(
        self,
        event_queue: EventQueue,
        decider: Decider,
        *,
        send_command: Callable[[CommandEffect], None],
        changed: Callable[[WorkerChangedEffect], None] = _ignore,
    ) -> None:
        self.is_up = True
        self.decider = decider
        self.refresh: Callable[[], None] = lambda: None
        self.decided: Callable[[PlacementRequest, Decision], None] | None = None
        self._event_queue = event_queue
        self._send_command = send_command
        self._changed = changed
        self._callers: dict[Ticket, tuple[SimRequest, SchedulerClient]] = {}
        self._wakes_at = math.inf

    @property
    def needs_fresh_view(self) -> bool:
        return self.decider.needs_immediate_updates

    def schedule(self, req: SimRequest, request: PlacementRequest, client: SchedulerClient) -> None:
        """Schedule or queue a request. The result goes to `client`."""
        req.waited_for_load = False
        self.refresh()
        try:
            result = self.decider.schedule(request, self._event_queue.now)
        except RoostError as error:
            self._perform_effects()
            client.rejected(req, error)
            return
        if isinstance(result, Ticket):
            self._callers[result] = (req, client)
            self._perform_effects()
        else:
            for effect in self.decider.effects():
                self._perform(effect)
            if self.decided is not None:
                self.decided(request, result)
            client.decided(req, result)

    def handle_event(self, event: SchedulerInput, now: float) -> bool:
        """Pass an event to the scheduler and carry out the resulting actions. Return False if the event changed nothing."""
        is_new = self.decider.handle_event(event, now)
        self._perform_effects()
        return is_new

    def crash(self) -> list[tuple[SimRequest, SchedulerClient]]:
        """Simulate a scheduler crash. Return each request that was queued in it, paired with the client that waits for the result."""
        self.is_up = False
        callers, self._callers = list(self._callers.values()), {}
        return callers

    def _perform_effects(self) -> None:
        for effect in self.decider.effects():
            self._perform(effect)
        if self._callers:
            at = self.decider.next_timer()
            if at is not None and at < self._wakes_at:
                self._wakes_at = at
                self._event_queue.at(at, self._wake, at)

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, ResultEffect):
            if self.decided is not None and not isinstance(effect.result, RoostError):
                self.decided(effect.ticket.request, effect.result)
            caller = self._callers.pop(effect.ticket, None)
            if caller is not None:
                self._respond(*caller, effect.result)
        elif isinstance(effect, CommandEffect):
            self._send_command(effect)
        else:
            self._changed(effect)

    def _respond(self, req: SimRequest, client: SchedulerClient, result: Decision | RoostError) -> None:
        if isinstance(result, RoostError):
            client.rejected(req, result)
        else:
            req.waited_for_load = result.waited_for_load
            client.decided(req, result)

    def _wake(self, at: float) -> None:
        if at == self._wakes_at and self.is_up:
            self._wakes_at = math.inf
            self.refresh()
            self.decider.handle_timer(self._event_queue.now)
            self._perform_effects()
