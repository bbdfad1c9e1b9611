"""The `drain` plan: migrate a draining worker's streams at once instead of at the end of its grace period.

A model's requests migrate if other workers have slots for all of them. Otherwise the model is first loaded on another worker. Requests with
no destination keep running.

With spare slots, a worker empties within moments. The pause is wasted on streams that were about to finish, and a worker that is undrained
soon after has lost its models.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from roost.placement.plans.destinations import load_destination, slots_elsewhere
from roost.placement.plans.plan import Plan, PlanContext, PlannedAction, PlannedLoad, PlannedMigration


class DrainMigration(Plan):
    """Moves running requests off draining workers. Stateless."""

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
