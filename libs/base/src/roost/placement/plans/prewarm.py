"""Prewarm: a model that nobody has is loaded a little before it is expected to be asked for again.

It is expected where its gaps were alike, as they are of what runs by a timer, and the load must be likely to spare a cold start (`Gaps`).
It goes into memory that is free, or that an idle model holds which is much less likely to be asked for by then: that one leaves first. A
worker that loads something is left alone.

Prefers models that are asked for by the clock, and large gaps between. Behaves badly where many stop at once to be asked for as they were,
for then each is loaded once in vain; where several deciders each see part of the demand, for then gaps look longer than they are; and where
requests come by chance, for then it guesses no better than the order in which models leave.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice

from roost.placement.plans.migration import LOOKED_AT
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad, PlannedMigration, Step
from roost.placement.state.candidate import Candidate

MOST_AT_ONCE = 4  # models a look: loads take longer than looks are apart
LIKELIER = 2.0  # times as likely as what would leave for it: a swap costs a load, and both chances are guesses


class Prewarm(Plan):
    """Keeps no state: what it knows is the decider's `Foresight`."""

    def __init__(self, ground: PlanContext) -> None:
        self._ground = ground

    def look(self, waited_for: Collection[str], now: float) -> Iterator[Step]:
        fleet, costs, foresight = self._ground
        if waited_for:  # they have the loaders first
            return
        taken: set[str] = set()
        for model, until in islice(foresight.awaited(fleet, costs, now), MOST_AT_ONCE):
            idle = [
                candidate
                for group in fleet.groups_for(model)
                for candidate in group.members
                if candidate.node_id not in taken and not candidate.loading and not candidate.reserved.by_model.keys() - candidate.ready
            ]
            homes = [candidate for candidate in idle if costs.rooms.has_room(candidate, model)]
            if homes:
                home = min(homes, key=lambda each: (costs.rooms.busy_share(each), each.node_id))
                taken.add(home.node_id)
                yield PlannedLoad(home.node_id, model, "it is expected to be asked for soon")
                continue
            for candidate in idle[:LOOKED_AT]:
                leaves = self._less_likely(candidate, model, now, until)
                if leaves:
                    taken.add(candidate.node_id)
                    yield PlannedMigration(candidate.node_id, leaves, f"it is not expected back soon, and {model} is")
                    break

    def _less_likely(self, candidate: Candidate, model: str, now: float, until: float) -> str:
        """A model that nobody uses, whose place is large enough, and that can wait; empty if there is none."""
        _, costs, foresight = self._ground
        short = costs.estimates.size_bytes(candidate, model) - costs.rooms.free_bytes(candidate)
        most = foresight.chance(model, now, until) / LIKELIER
        chances = [
            (foresight.chance(victim.model, now, until), victim.model)
            for victim in costs.rooms.victims(candidate)
            if not victim.is_held and victim.size_bytes >= short and victim.model not in candidate.reserved.by_model
        ]
        chance, leaves = min(chances, default=(1.0, ""))
        return leaves if chance <= most else ""
