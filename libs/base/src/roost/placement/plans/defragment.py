"""The `defragment` plan: clear a worker for a model that fits nowhere because a few requests hold memory on every worker.

It picks the worker with the fewest requests to move, loads their models elsewhere if needed, and then migrates them. Nothing moves if
waiting would be about as fast.

It suits long requests on small models mixed with an occasional large model. With equal model sizes it adds nothing to `migration`. A
replica is wasted if its memory is needed moments later, and slow prefill makes migration expensive.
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
    """A way to clear one worker: the number of requests to move, and the next actions."""

    running: int
    steps: tuple[Step, ...]


class Defragment(Plan):
    """Frees one worker's memory for a queued model that has no replica. Stateless."""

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
        """Plan how to fit the model on the worker, or return None if impossible. No steps means that nothing needs to move."""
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
            elif victim.is_held:  # within its minimum residency
                continue
            short -= victim.size_bytes
        if short > 0:
            return None
        copies = tuple(step for step in steps if isinstance(step, PlannedLoad))
        return _Way(running, copies or tuple(steps))  # migrate only once every destination is ready

    def _away(self, candidate: Candidate, model: str, running: int, wanted: str) -> Step | None:
        """Return the next action that moves the model's requests off the worker, or None if waiting is as fast."""
        ground, here = self._ground, candidate.node_id
        if not candidate.state.models[model].is_ready or model in candidate.reserved.by_model:
            return None  # more requests are about to arrive
        stays_s = ground.rooms.estimates.own_service_s(candidate, model)
        if slots_elsewhere(ground, model, but=here) >= running:
            return PlannedMigration(here, model, f"frees memory for {wanted}") if stays_s >= MARGIN * PAUSE_S else None
        takes_s = ground.rooms.estimates.whole_load_s(candidate, model) + PAUSE_S
        home = home_for(ground, model, running, but=here) if stays_s >= MARGIN * takes_s else ""
        return PlannedLoad(home, model, f"so that it can move off {here} and free memory for {wanted}") if home else None
