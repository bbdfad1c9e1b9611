"""Two scheduling rules that move models off a worker: `drain` if it is draining, and `scale-in` if traffic does not need it."""

from collections.abc import Collection, Iterator

from roost.cluster.replica import Replica
from roost.scheduler.autoscaling import WorkersWanted
from roost.scheduler.plans.destinations import load_destination, slots_elsewhere
from roost.scheduler.plans.plan import Plan, PlanContext, PlannedAction, PlannedLoad, PlannedMigration
from roost.scheduler.state.candidate import Candidate


class DrainMigration(Plan):
    """The `drain` rule: migrate a draining worker's streams at once instead of at the end of its grace period.

    A model's requests migrate if other workers have slots for all of them. Otherwise the model is first loaded on another worker. Requests
    with no destination keep running.

    With spare slots, a worker empties within moments. Drawbacks: migration pauses even streams that were about to finish, and if the drain
    is cancelled soon after, the worker has already lost its models.
    """

    def __init__(self, context: PlanContext) -> None:
        self._context = context

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:  # noqa: ARG002
        promised = 0  # slots already assigned to an earlier model
        for node_id, entry in self._context.fleet.draining().items():
            for status in entry.state.models.values():
                running = status.in_flight + status.queued
                if not running or not status.is_ready:
                    continue
                step = self._step(node_id, status.name, running, promised)
                if step is not None:
                    yield step
                    promised += running

    def _step(self, node_id: str, model: str, running: int, promised: int) -> PlannedAction | None:
        free = slots_elsewhere(self._context, model) - promised
        if free >= running:
            return PlannedMigration(node_id, model, f"{node_id} is draining; other workers have {free} free slots for {running} requests")
        if self._context.fleet.loading_on(model):
            return None
        target = load_destination(self._context, model, running - max(0, free))
        why = f"{node_id} is draining with {running} requests, and other workers have too few free slots"
        return PlannedLoad(target, model, why) if target else None


class ScaleIn(Plan):
    """The `scale-in` rule: when there are more workers than the demand needs, move replicated models off the least busy one.

    That worker then gets only overflow requests and can be stopped without disruption; `roost plan` names it. Nothing moves unless all of
    its requests find free slots elsewhere.

    Use it with an autoscaler that follows `roost_workers_wanted`. If no worker is then stopped, or if demand returns within minutes, the
    rule has unloaded replicas needlessly.
    """

    def __init__(self, context: PlanContext) -> None:
        self._context = context
        self._wanted = WorkersWanted()

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:
        wanted, fleet = self._wanted.update(self._context, now), self._context.fleet
        if queued_models or not 0 < wanted < len(fleet):
            return
        # Ties go to the last name, which Kubernetes stops first.
        least = max(fleet.candidates(), key=lambda each: (-each.outstanding, each.node_id))
        why = f"{wanted} of {len(fleet)} workers are enough, and this one is the least busy"
        yield from (PlannedMigration(least.record_of(each).place, each.model, why) for each in self._models_to_move(least))

    def _models_to_move(self, candidate: Candidate) -> list[Replica]:
        """Return the models to move off this surplus worker: those with replicas elsewhere. Empty if any of its requests could not move."""
        models, promised = [], 0
        for status in candidate.statuses:
            running = status.in_flight + status.queued
            replicas = self._context.fleet.ready_on(status.name).values()
            if running and not (status.is_ready and slots_elsewhere(self._context, status.name, candidate.node_id) - promised >= running):
                return []
            if status.is_ready and any(each.node_id != candidate.node_id for each in replicas):
                models.append(status.replica)
                promised += running
        return [] if candidate.reserved.count else models
