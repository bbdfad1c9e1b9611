"""How many workers the demand is worth, for whoever starts and stops them. Pure.

So many that requests keep no more than SPARE_SHARE of all slots busy, by how often each model is asked for and how long its requests take,
and that the models in demand fit into memory once. A peak counts for PEAK_FOR_S, for a worker that leaves takes its models with it.
Behaves badly where workers differ much, for it counts in mean ones, and where large models leave gaps in memory.
"""

from __future__ import annotations

import math
from statistics import fmean
from typing import Final

from roost.placement.cost.demand import WINDOW_S
from roost.placement.cost.eviction import SPARE_SHARE
from roost.placement.cost.peaks import SlidingPeak
from roost.placement.plans.plan import PlanContext

PEAK_FOR_S: Final = 300.0
LEAST_REQUESTS: Final = 0.1  # within the window of the demand: a model that was asked for once counts for a minute


class WorkersWanted:
    """State: what was wanted lately."""

    def __init__(self) -> None:
        self._peak = SlidingPeak()

    def look(self, ground: PlanContext, now: float) -> int:
        """The most that was wanted in the last PEAK_FOR_S, by the looks that were taken. 0: nobody asks for anything."""
        return self._peak.count(_wanted(ground, now), now, for_s=PEAK_FOR_S)

    def __repr__(self) -> str:
        return f"<WorkersWanted {self._peak.most}>"


def _wanted(ground: PlanContext, now: float) -> int:
    estimates = ground.costs.estimates
    rates = estimates.demand.own_rates(now, LEAST_REQUESTS / WINDOW_S)
    workers = tuple(ground.fleet.candidates())
    if not rates or not workers:
        return min(1, len(rates))
    one = workers[0]  # what others measured, it is told too
    busy_slots = math.fsum(rate * estimates.own_service_s(one, model) for model, rate in rates.items())
    by_slots = busy_slots / SPARE_SHARE / fmean([each.state.slots for each in workers]) if estimates.is_service_known else 0.0
    memory_bytes = fmean([each.state.memory_capacity_bytes for each in workers])
    by_memory = sum(estimates.size_bytes(one, model) for model in rates) / memory_bytes if memory_bytes else 0.0
    return max(1, math.ceil(max(by_slots, by_memory)))
