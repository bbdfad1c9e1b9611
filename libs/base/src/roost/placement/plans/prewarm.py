"""The `prewarm` plan: load a model shortly before its next expected request.

It acts when a model's idle gaps are regular and the load is likely to avoid a cold start (`IdleGaps`). The model goes into free memory, or
first evicts an idle model that is much less likely to be requested. Workers with a load in progress are skipped.

It suits periodic traffic with long gaps. When a pattern stops, each model is loaded once in vain. Schedulers that see only part of the
demand overestimate gaps. With random arrivals it does no better than the eviction order.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice

from roost.placement.plans.migration import LOOKED_AT
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad, PlannedMigration, Step
from roost.placement.state.candidate import Candidate

MOST_AT_ONCE = 4  # per poll; loads take longer than the poll interval
LIKELIER = 2.0  # how much likelier than the evicted model; a swap costs a load, and both probabilities are rough


class Prewarm(Plan):
    """Loads models that the `Forecaster` expects to be requested soon. Stateless."""

    def __init__(self, ground: PlanContext) -> None:
        self._ground = ground

    def look(self, waited_for: Collection[str], now: float) -> Iterator[Step]:
        fleet, costs, foresight = self._ground
        if waited_for:  # queued requests get the loaders first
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
                yield PlannedLoad(home.node_id, model, "a request for it is expected soon")
                continue
            for candidate in idle[:LOOKED_AT]:
                leaves = self._less_likely(candidate, model, now, until)
                if leaves:
                    taken.add(candidate.node_id)
                    yield PlannedMigration(candidate.node_id, leaves, f"{model} is more likely to be requested soon")
                    break

    def _less_likely(self, candidate: Candidate, model: str, now: float, until: float) -> str:
        """Return an idle model whose eviction frees enough memory and that is much less likely to be requested; empty if none."""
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
