"""The `scale-in` plan: when there are more workers than the demand needs, move replicated models off the least busy one.

That worker then gets only overflow requests and can be stopped without disruption; `roost plan` names it. Nothing moves unless all of its
requests find free slots elsewhere.

Use it with an autoscaler that follows `roost_workers_wanted`. It gives up replicas for nothing if no worker is stopped, or if demand
returns within minutes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from roost.placement.autoscaling import WorkersWanted
from roost.placement.plans.destinations import slots_elsewhere
from roost.placement.plans.plan import Plan, PlanContext, PlannedAction, PlannedMigration
from roost.placement.state.candidate import Candidate


class ScaleIn(Plan):
    """Empties the least busy worker while the recommended worker count is below the actual one."""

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
        yield from (PlannedMigration(least.node_id, model, why) for model in self._models_to_move(least))

    def _models_to_move(self, candidate: Candidate) -> list[str]:
        """Return the worker's models that have replicas elsewhere; empty if any of its requests could not move."""
        models, promised = [], 0
        for status in candidate.state.models.values():
            running = status.in_flight + status.queued
            if running and not (status.is_ready and self._free_elsewhere(candidate, status.name) - promised >= running):
                return []
            if status.is_ready and len(self._context.fleet.ready_on(status.name)) > 1:
                models.append(status.name)
                promised += running
        return [] if candidate.reserved.by_model else models

    def _free_elsewhere(self, candidate: Candidate, model: str) -> int:
        return slots_elsewhere(self._context, model, excluding=candidate.node_id)
