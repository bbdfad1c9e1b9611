"""Release: the last copy of a model that nobody has used for long is put out, as soon as holding it no longer pays.

Without it a model stays until its memory is wanted, which costs nothing where memory is there anyway. How long it pays is learned from the
gaps between its requests (`Gaps`). Nothing goes that is to be there by its catalogue entry, that is expected back so soon that a load ahead
would pay, or of which nobody has seen how it is used. It must look so for STEADY_S together: a request in between begins that anew, so
nothing goes back and forth.

Prefers machines where memory that is free is worth something: others want it, or it is paid for by the hour. Behaves badly where a model
comes back after a longer silence than ever before, for its first request then waits for a load.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from roost.placement.plans.plan import Plan, PlanContext, PlannedMigration, Step

STEADY_S = 30.0


class Release(Plan):
    """State: since when each last copy has not been worth holding, by the last look."""

    def __init__(self, ground: PlanContext) -> None:
        self._ground = ground
        self._since: dict[str, float] = {}

    def look(self, waited_for: Collection[str], now: float) -> Iterator[Step]:
        fleet, costs, foresight = self._ground
        kept = {model.name for model in fleet.bounded() if model.min_copies}
        idle = {
            model: idle_s
            for model, idle_s in foresight.not_worth_holding(fleet, costs, now)
            if model not in kept and model not in waited_for and fleet.copies(model) == 1
        }
        self._since = {model: min(now, self._since.get(model, now)) for model in idle}
        for model, since in self._since.items():
            if now - since < STEADY_S:
                continue
            for node_id, candidate in fleet.ready_on(model).items():
                if not candidate.state.models[model].is_pinned and model not in candidate.reserved.by_model:
                    yield PlannedMigration(
                        node_id, model, f"nobody has asked for it for {idle[model]:.0f} s, and it is not expected back soon"
                    )
