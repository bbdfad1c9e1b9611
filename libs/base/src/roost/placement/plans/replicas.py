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
from roost.placement.state.reservations import LOAD_COMMAND_TIMEOUT_S

MAX_TRACKED = 10_000  # models; beyond this, expired entries are dropped


class Replicate(Plan):
    """Orders the replicas that deferrals propose, and remembers each model's last order."""

    def __init__(self, context: PlanContext) -> None:
        self._fleet = context.fleet
        self._last_order: dict[str, tuple[float, str]] = {}

    def on_deferred(self, request: PlacementRequest, deferral: Deferral, now: float) -> PlannedLoad | None:
        model = request.model
        if not deferral.replicate_to or (not deferral.is_hedge and self._is_pending(model, now)):
            return None
        if len(self._last_order) >= MAX_TRACKED:
            self._last_order = {name: order for name, order in self._last_order.items() if order[0] + LOAD_COMMAND_TIMEOUT_S > now}
        self._last_order[model] = now, deferral.replicate_to
        why = "hedge: the load may finish before a slot is free" if deferral.is_hedge else "queueing costs more than loading a replica"
        return PlannedLoad(deferral.replicate_to, model, why)

    def _is_pending(self, model: str, now: float) -> bool:
        """Return whether the model's last ordered replica may still be loading."""
        ordered_at, node_id = self._last_order.get(model, (-math.inf, ""))
        return ordered_at + LOAD_COMMAND_TIMEOUT_S > now and node_id not in self._fleet.ready_on(model)
