"""Drain: what runs on a worker that takes nothing new goes on elsewhere at once, and not only when its grace is over.

Where others have slots for all requests of a model, they are handed over; where they have not, it is loaded on one more worker first. What
has nowhere to go stays for as long as the worker lets it.

Prefers clusters with slots to spare, where a worker is empty a moment after it was told to drain. Behaves badly where answers are about to
end, for each pauses for a moment that it did not need; and where the worker is taken back soon, for models that were in use have left it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from roost.placement.plans.destinations import home_for, slots_elsewhere
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad, PlannedMigration, Step


class DrainMigration(Plan):
    """Keeps no state."""

    def __init__(self, ground: PlanContext) -> None:
        self._ground = ground

    def look(self, waited_for: Collection[str], now: float) -> Iterator[Step]:
        del waited_for, now
        promised = 0  # slots: two models cannot both have them
        for node_id, entry in self._ground.fleet.draining().items():
            for status in entry.state.models.values():
                running = status.in_flight + status.queued
                if not running or not status.is_ready:
                    continue
                step = self._step(node_id, status.name, running, promised)
                if step is not None:
                    yield step
                    promised += running

    def _step(self, node_id: str, model: str, running: int, promised: int) -> Step | None:
        free = slots_elsewhere(self._ground, model) - promised
        if free >= running:
            return PlannedMigration(node_id, model, f"{node_id} drains, and others have {free} free slots for its {running} running")
        if self._ground.fleet.loading_on(model):
            return None
        home = home_for(self._ground, model, running - max(0, free))
        return (
            PlannedLoad(home, model, f"{node_id} drains with {running} running, and others have too few slots for them") if home else None
        )
