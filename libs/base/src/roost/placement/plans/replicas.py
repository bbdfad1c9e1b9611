"""Copies: where requests wait for a model that is ready somewhere, and a copy is worth more than it costs, the policy's worker loads it.

Prefers to have the copy loaded while those who wait keep their place: whoever is free first, a holder or the copy, has them. Behaves badly
where workers take long to report what they load: after TOLD_FOR_S it asks for another copy; and where a worker does not do as it is told,
for then those who wait wait for nothing, until their model's turn has come.

A model's next copy is not asked for sooner even if the last one's worker has reported its load by then: those who wait have gained nothing
by it yet, and would have more copies loaded than they need. Once it is ready they may: then others had its slots before them. A hedge is
not held back: it is for a request that no load under way has a slot for.
"""

from __future__ import annotations

import math

from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad
from roost.placement.policies.policy import Deferral
from roost.placement.request import PlacementRequest
from roost.placement.state.reservations import TOLD_FOR_S

MAX_ASKED = 10_000  # models; beyond it those whose last copy was asked for long ago are forgotten


class Replicate(Plan):
    """State: when a copy of each model was asked for last, and of whom."""

    def __init__(self, ground: PlanContext) -> None:
        self._fleet = ground.fleet
        self._asked: dict[str, tuple[float, str]] = {}

    def waits(self, request: PlacementRequest, patience: Deferral, now: float) -> PlannedLoad | None:
        model = request.model
        if not patience.copy_to or (not patience.is_hedge and self._is_coming(model, now)):
            return None
        if len(self._asked) >= MAX_ASKED:
            self._asked = {name: asked for name, asked in self._asked.items() if asked[0] + TOLD_FOR_S > now}
        self._asked[model] = now, patience.copy_to
        why = "a slot may come later than a load ends" if patience.is_hedge else "waiting costs its requests more than a load"
        return PlannedLoad(patience.copy_to, model, why)

    def _is_coming(self, model: str, now: float) -> bool:
        """Whether the last copy may still be on its way."""
        asked_at, node_id = self._asked.get(model, (-math.inf, ""))
        return asked_at + TOLD_FOR_S > now and node_id not in self._fleet.ready_on(model)
