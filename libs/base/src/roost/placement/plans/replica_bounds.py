"""Bounds: as many workers have a model as its catalogue entry says, at least and at most, whatever the demand is.

Where too few have it, it is loaded where there is room, or where what leaves for it is missed least; nobody who runs is disturbed. Where
there are too many, the copy that does least goes, once the others have slots for what runs there. `expected-wait` and other plans begin no
copy beyond the most.

Prefers operators who know what is coming: opening hours, a launch, a licence for two copies. Behaves badly where the floors of all models
need more memory than there is, for then what is loaded for one of them leaves for another.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

from roost.placement.plans.destinations import slots_elsewhere
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad, PlannedMigration, Step
from roost.placement.state.candidate import Candidate


class EnforceReplicaBounds(Plan):
    """Keeps no state. One copy a look for each model: the next look knows what came of it."""

    def __init__(self, ground: PlanContext) -> None:
        self._ground = ground

    @property
    def has_work(self) -> bool:
        return bool(self._ground.fleet.bounded())

    def look(self, waited_for: Collection[str], now: float) -> Iterator[Step]:
        del waited_for, now
        fleet = self._ground.fleet
        for model in fleet.bounded():
            copies = fleet.copies(model.name)
            if copies < model.min_copies:
                home = self._home(model.name)
                if home:
                    yield PlannedLoad(home, model.name, f"{copies} workers have it, and {model.min_copies} should at least")
            elif 0 < model.max_copies < copies and fleet.has_ready(model.name):
                running, name = min((_running(each, model.name), name) for name, each in fleet.ready_on(model.name).items())
                if slots_elsewhere(self._ground, model.name, but=name) >= running:
                    yield PlannedMigration(name, model.name, f"{copies} workers have it, and {model.max_copies} may at most")

    def _home(self, model: str) -> str:
        """Where it fits soonest, and others lose least by it; empty where all memory is in use."""
        rooms = self._ground.rooms
        homes = [
            (model in candidate.state.failing, *rooms.room(candidate, model), rooms.busy_share(candidate), candidate.node_id)
            for group in self._ground.fleet.groups_for(model)
            for candidate in group.members
            if model not in candidate.state.models and model not in candidate.reserved.by_model
        ]
        _, memory_s, *_, name = min(homes, default=(False, math.inf, 0.0, 0.0, ""))
        return name if memory_s <= 0 else ""


def _running(candidate: Candidate, model: str) -> int:
    status = candidate.state.models[model]
    return status.in_flight + status.queued
