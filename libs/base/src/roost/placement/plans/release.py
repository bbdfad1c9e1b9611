"""The `release` plan: scale an idle model to zero once keeping its last replica is no longer worth the memory.

Without it, a model stays until its memory is needed. The keep-alive time is learned from the model's idle gaps (`IdleGaps`). A model is
kept if it has `min_copies`, is expected back soon, or has no usage history. It must qualify for STEADY_S without a break, which prevents
flapping.

It suits machines where free memory has value. A model that returns after an unusually long gap gets a cold start.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from roost.placement.plans.plan import Plan, PlanContext, PlannedAction, PlannedMigration

STEADY_S = 30.0


class Release(Plan):
    """Evicts idle last replicas, and tracks since when each has qualified."""

    def __init__(self, context: PlanContext) -> None:
        self._context = context
        self._since: dict[str, float] = {}

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:
        fleet, costs, forecaster = self._context
        kept = {model.name for model in fleet.bounded_models() if model.min_copies}
        idle = {
            model: idle_s
            for model, idle_s in forecaster.not_worth_holding(fleet, costs, now)
            if model not in kept and model not in queued_models and fleet.replica_count(model) == 1
        }
        self._since = {model: min(now, self._since.get(model, now)) for model in idle}
        for model, since in self._since.items():
            if now - since < STEADY_S:
                continue
            for node_id, candidate in fleet.ready_on(model).items():
                if not candidate.state.models[model].is_pinned and model not in candidate.reserved.by_model:
                    yield PlannedMigration(node_id, model, f"idle for {idle[model]:.0f} s, and no request is expected soon")
