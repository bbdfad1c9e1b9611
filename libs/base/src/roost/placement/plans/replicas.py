"""The `copies` plan: load the extra replica that the policy proposes when it defers a request.

The requests stay queued and go to whichever replica is free first. A model gets at most one new replica per LOAD_COMMAND_TIMEOUT_S, unless
the previous one is already ready; otherwise one backlog would trigger too many. Hedges are exempt, because they cover requests that no load
in progress has a slot for.

If a worker is slow to report its load, the plan orders another replica. If a worker ignores the command, the requests wait until their
starvation deadline.
"""

from __future__ import annotations

import math

from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad
from roost.placement.policies.policy import Deferral
from roost.placement.request import PlacementRequest
from roost.placement.state.reservations import TOLD_FOR_S

MAX_ASKED = 10_000  # models; beyond this, expired entries are dropped


class Replicate(Plan):
    """Orders the replicas that deferrals propose, and remembers each model's last order."""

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
        why = "hedge: the load may finish before a slot is free" if patience.is_hedge else "queueing costs more than loading a replica"
        return PlannedLoad(patience.copy_to, model, why)

    def _is_coming(self, model: str, now: float) -> bool:
        """Return whether the model's last ordered replica may still be loading."""
        asked_at, node_id = self._asked.get(model, (-math.inf, ""))
        return asked_at + TOLD_FOR_S > now and node_id not in self._fleet.ready_on(model)
