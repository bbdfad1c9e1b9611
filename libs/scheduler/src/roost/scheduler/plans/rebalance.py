"""The `rebalance` rule: relieve the worker with the longest queue by moving one model's running requests to its other replicas.

It picks the model that frees most slots, provided that all its requests find free slots elsewhere. The time saved by queued requests must
outweigh the pauses of the migrated streams.

It suits long streams, where popular models hold the slots that a single-replica model needs. It loses if the evicted replica is needed
again soon, or if short requests would have freed the slots as fast.
"""

from collections.abc import Collection, Iterator

from roost.cluster.worker_state import ModelStatus
from roost.scheduler.plans.destinations import slots_elsewhere
from roost.scheduler.plans.plan import Plan, PlanContext, PlannedAction, PlannedMigration
from roost.scheduler.state.candidate import Candidate


class Rebalance(Plan):
    """A scheduling rule that moves one model's running requests off the worker with the longest queue. Stateless."""

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._context = context

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:  # noqa: ARG002
        candidate = max(self._context.fleet.candidates(), key=lambda each: (each.state.queue_depth, each.node_id), default=None)
        if candidate is None or not (waiting := candidate.state.queue_depth):
            return
        in_use = [status for status in candidate.statuses if status.is_ready and status.in_flight]
        movable = [(each.in_flight + each.queued, each.replica) for each in in_use if self._is_worth_it(candidate, each, waiting)]
        if movable:
            running, replica = max(movable)
            why = f"{waiting} requests are queued there, and other workers have free slots for its {running} requests"
            yield PlannedMigration(candidate.record_of(replica).place, replica.model, why)

    def _is_worth_it(self, candidate: Candidate, status: ModelStatus, waiting: int) -> bool:
        context, model, running = self._context, status.name, status.in_flight + status.queued
        others_wait = waiting - status.queued
        if others_wait <= 0 or candidate.reserved.count_for(status.replica):  # the model's own queue can use the slots elsewhere
            return False
        if slots_elsewhere(context, model, excluding=candidate.node_id) < running:
            return False
        service_s = context.costs.estimates.model_service_s(candidate, model)
        gained_s = min(others_wait, status.in_flight) * self._tuning.remaining_share * service_s
        return gained_s >= self._tuning.migration_margin * running * self._tuning.migration_pause_s
