"""Get requests away from a worker on which something overdue holds them up: a start that hangs, or a request that does not end.

- Behind a start, the model is loaded once more elsewhere. The requests move when that replica is ready, since the first may yet finish.
- Behind a request, or behind another model's start, they move at once if another worker is expected to start them sooner.
"""

from collections.abc import Iterator
from typing import Final

from roost.cluster.decision import PlacementRequest
from roost.cluster.worker_state import ModelStatus
from roost.scheduler.effects import RerouteEffect
from roost.scheduler.placer import Placer
from roost.scheduler.plans.plan import PlannedLoad
from roost.scheduler.policies.choice import Choice
from roost.scheduler.queueing.rerouting import free_sibling_slots
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.failures import exclude_skipped

LATE_LOADS: Final = 2.0  # of the measured load time, by which a start must be late
LATE_GUESSES: Final = 20.0  # the same for a guessed one, because a first start may download and compile
MIN_GUESSED_LATE_S: Final = 30.0
MAX_GUESSED_LATE_S: Final = 600.0  # always this long if the second attempt would evict a model in use
MAX_ATTEMPTS: Final = 2  # at once; if both hang, the model is at fault
REPEAT_S: Final = 1.0  # until a command shows in the workers' reports


class OverdueWork:
    """Proposes commands for the models that a worker reports as held up."""

    def __init__(self, placer: Placer) -> None:
        self._placer = placer
        self._checked_at: dict[str, float] = {}  # by worker

    def propose(self, worker: Candidate, now: float) -> Iterator[PlannedLoad | RerouteEffect]:
        """Yield the commands that are due after a worker's report."""
        self._checked_at = {name: at for name, at in self._checked_at.items() if now < at + REPEAT_S}
        if worker.node_id in self._checked_at:
            return
        self._checked_at[worker.node_id] = now
        self._placer.advance(now)
        for status in list(worker.statuses):
            if status.overdue_s and (command := self._command_for(worker.record_of(status.replica), status, now)) is not None:
                yield command

    def _command_for(self, worker: Candidate, status: ModelStatus, now: float) -> PlannedLoad | RerouteEffect | None:
        fleet, model = self._placer.fleet, status.name
        is_starting = not status.is_ready and status.size_bytes > 0
        is_needed = self._placer.demand.queued(model) or (fleet.is_at_min_replicas(model) and fleet.min_replicas(model))
        if not (status.queued or (is_starting and is_needed)):
            return None
        if status.queued and (free := free_sibling_slots(fleet, worker, model)):
            return RerouteEffect(worker.node_id, worker.address_of(model), "it is held up, and another replica is free", free)
        if (choice := self._elsewhere(model, now)) is None:
            return self._attempt_on_other_gpus(worker, status) if is_starting else None
        return self._move_to(choice, worker, status, now)

    def _attempt_on_other_gpus(self, worker: Candidate, status: ModelStatus) -> PlannedLoad | None:
        fleet, model = self._placer.fleet, status.name
        if fleet.has_ready(model) or not fleet.can_add_replica(model) or (sibling := fleet.loader_on(worker.host, model)) is None:
            return None
        return self._second_attempt(worker, status, sibling)

    def _move_to(self, choice: Choice, worker: Candidate, status: ModelStatus, now: float) -> PlannedLoad | RerouteEffect | None:
        fleet, model = self._placer.fleet, status.name
        is_starting = not status.is_ready and status.size_bytes > 0
        other = choice.candidate
        if not (other.has_or_loads(model) or fleet.can_add_replica(model)):
            return None
        if is_starting and model not in other.ready:
            return self._second_attempt(worker, status, other)
        start_s = (
            self._placer.expected_wait(PlacementRequest("", model), choice, now).wait_s if choice.cost is None else choice.cost.start_s
        )
        if not status.queued or fleet.tuning.reroute_load_margin * start_s >= max(status.overdue_s, status.ready_in_s):
            return None
        why = f"it is held up here, and {other.node_id} is expected to serve it sooner"
        return RerouteEffect(worker.node_id, worker.address_of(model), why, status.queued)

    def _second_attempt(self, worker: Candidate, status: ModelStatus, other: Candidate) -> PlannedLoad | None:
        placer, model = self._placer, status.name
        starts = [each for each in placer.fleet.loading_on(model).values() if each.state.models[model].size_bytes]
        if other.has_or_loads(model) or len(starts) >= MAX_ATTEMPTS:
            return None
        load_s = placer.estimates.loads.disk_load_s(worker, model)
        if placer.estimates.loads.is_load_measured(model):
            late_s = LATE_LOADS * load_s
        elif placer.plan_context.eviction.fits_at_no_cost(other, model):
            late_s = min(MAX_GUESSED_LATE_S, max(MIN_GUESSED_LATE_S, LATE_GUESSES * load_s))
        else:
            late_s = MAX_GUESSED_LATE_S
        if status.overdue_s < late_s:
            return None
        return PlannedLoad(other.place, model, f"its start on {worker.node_id} is {status.overdue_s:.0f} s late")

    def _elsewhere(self, model: str, now: float) -> Choice | None:
        """Return the policy's choice among the workers on which the model is not held up."""
        placer = self._placer
        holders = {**placer.fleet.ready_on(model), **placer.fleet.loading_on(model)}
        request = PlacementRequest(
            "", model, excluded=frozenset([each.node_id for each in holders.values() if each.state.models[model].overdue_s])
        )
        choice = placer.choose(exclude_skipped(request, placer.failures.skipped_workers(request, placer.fleet, now)))
        return choice if isinstance(choice, Choice) else None
