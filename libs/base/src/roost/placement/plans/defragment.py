"""Defragment: where a model fits nowhere, because a few requests for others hold a part of each worker's memory, one is freed of them.

Their models are loaded where there is room beside what runs there, and then they are handed over. The worker with the fewest requests to
move is chosen, and nothing moves where that takes about as long as waiting would.

Prefers clusters with small models that run on for long, and a large one that is asked for now and then. Behaves badly where models are of
one size, for then it gains nothing over `migration`; where memory that is free now is wanted a moment later, for then a copy was loaded in
vain; and as `migration` where engines take long to read a prompt again.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from typing import NamedTuple

from roost.placement.plans.destinations import home_for, slots_elsewhere
from roost.placement.plans.migration import LOOKED_AT, MARGIN, PAUSE_S
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad, PlannedMigration, Step
from roost.placement.state.candidate import Candidate


class _Way(NamedTuple):
    """How many requests move, and what is to be done next for it."""

    running: int
    steps: tuple[Step, ...]


class Defragment(Plan):
    """Keeps no state."""

    def __init__(self, ground: PlanContext) -> None:
        self._ground = ground

    def look(self, waited_for: Collection[str], now: float) -> Iterator[Step]:
        del now
        fleet = self._ground.fleet
        for model in waited_for:
            if fleet.has_ready(model) or fleet.loading_on(model):
                continue
            members = itertools.chain.from_iterable(group.members for group in fleet.groups_for(model))
            ways = [self._way(candidate, model) for candidate in itertools.islice(members, LOOKED_AT)]
            possible = [way for way in ways if way is not None]
            if possible:
                yield from min(possible, key=lambda way: way.running).steps

    def _way(self, candidate: Candidate, model: str) -> _Way | None:
        """None where not all that is in the way can move. Nothing to do where nothing is, or somebody else has it under way."""
        rooms = self._ground.rooms
        if model in candidate.state.models or model in candidate.reserved.by_model:
            return _Way(0, ())
        short = rooms.estimates.size_bytes(candidate, model) - rooms.free_bytes(candidate)
        steps: list[Step] = []
        running = 0
        for victim in rooms.victims(candidate):
            if short <= 0:
                break
            status = candidate.state.models[victim.model]
            here = status.in_flight + status.queued
            if here:
                step = self._away(candidate, victim.model, here, model)
                if step is None:
                    continue
                steps.append(step)
                running += here
            elif victim.is_held:  # so young that it stays
                continue
            short -= victim.size_bytes
        if short > 0:
            return None
        copies = tuple(step for step in steps if isinstance(step, PlannedLoad))
        return _Way(running, copies or tuple(steps))  # nobody is moved before all can be

    def _away(self, candidate: Candidate, model: str, running: int, wanted: str) -> Step | None:
        """How its requests leave the worker, if that is worth it."""
        ground, here = self._ground, candidate.node_id
        if not candidate.state.models[model].is_ready or model in candidate.reserved.by_model:
            return None  # more of them are on their way
        stays_s = ground.rooms.estimates.own_service_s(candidate, model)
        if slots_elsewhere(ground, model, but=here) >= running:
            return PlannedMigration(here, model, f"{wanted} fits there without it") if stays_s >= MARGIN * PAUSE_S else None
        takes_s = ground.rooms.estimates.whole_load_s(candidate, model) + PAUSE_S
        home = home_for(ground, model, running, but=here) if stays_s >= MARGIN * takes_s else ""
        return PlannedLoad(home, model, f"so that it can leave {here}, where {wanted} fits without it") if home else None
