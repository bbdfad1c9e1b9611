"""Recommend a worker count for an external autoscaler.

The count leaves some request slots, server time and KV cache free, and has memory for one replica of every model in demand. It stays at
its peak for 5 minutes, because removing a worker also unloads its models. The estimate assumes average workers, so it is poor when workers
differ widely or large models fragment memory. Minimums and pins are its floor.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final

from roost.cluster.readiness import pool_of
from roost.scheduler.cost.contention import WORK_UTILIZATION, load_of
from roost.scheduler.cost.peaks import SlidingPeak
from roost.scheduler.plans.plan import PlanContext
from roost.scheduler.pool_floors import pool_floors, pools_of_replicas
from roost.scheduler.state.candidate import Candidate

PEAK_FOR_LOADS: Final = 10.0  # a worker that is removed and wanted again must load its models
PEAK_FOR_S: Final = 300.0  # the minimum of that time
MAX_POOLS: Final = 64
MIN_REQUESTS: Final = 0.1  # per demand window; a single request keeps its model in demand for about 2 windows


class WorkersWanted:
    """Tracks the recent peak of the recommended worker count. `by_pool` has it for each pool of workers named POOL-NUMBER."""

    def __init__(self) -> None:
        self.by_pool: dict[str, int] = {}
        self._peak = SlidingPeak()
        self._pool_peaks: dict[str, SlidingPeak] = {}

    def update(self, context: PlanContext, now: float) -> int:
        """Sample the request rates and return the highest worker count recommended recently; 0 without traffic, minimums and pins."""
        fleet, demand = context.fleet, context.costs.estimates.demand
        for_s = context.costs.estimates.loads.duration_s(PEAK_FOR_LOADS, PEAK_FOR_S)
        rates, workers = demand.local_rates(now, MIN_REQUESTS / demand.window_s), list(fleet.candidates())
        if not workers:
            return self._peak.add(min(1, len(rates)), now, for_s=for_s)
        rates = {model: rate for model, rate in rates.items() if fleet.groups_for(model)}  # more such workers would not help the others
        pools: dict[str, list[Candidate]] = {}
        for each in workers:
            pools.setdefault(pool_of(each.node_id), []).append(each)
        floors = pool_floors(context, pools, rates)
        needed = _workers_needed(context, workers, rates, dict.fromkeys(rates, 1.0), now)
        by_pool = dict.fromkeys(pools, needed) if len(pools) == 1 else _needed_by_pool(context, pools, rates, now)
        self._set_pools({name: max(count, floors.get(name, 0)) for name, count in by_pool.items() if name}, now, for_s)
        return self._peak.add(max(needed, sum(floors.values())), now, for_s=for_s)

    def _set_pools(self, counts: Mapping[str, int], now: float, for_s: float) -> None:
        """A pool without a live worker keeps its peak until that has passed."""
        for name in sorted(counts.keys() - self._pool_peaks.keys())[: MAX_POOLS - len(self._pool_peaks)]:
            self._pool_peaks[name] = SlidingPeak()
        peaks = {name: peak.add(counts.get(name, 0), now, for_s=for_s) for name, peak in self._pool_peaks.items()}
        self.by_pool = {name: count for name, count in peaks.items() if count or name in counts}
        self._pool_peaks = {name: self._pool_peaks[name] for name in self.by_pool}


def _needed_by_pool(
    context: PlanContext, pools: Mapping[str, Sequence[Candidate]], rates: Mapping[str, float], now: float
) -> dict[str, int]:
    """Give each pool the share of a model's work that it has of its replicas."""
    shares: dict[str, dict[str, float]] = {name: {} for name in pools}
    for model in rates:
        held = pools_of_replicas(context.fleet, model)
        for name, count in Counter(held).items():
            shares[name][model] = count / len(held)
    return {name: _workers_needed(context, workers, rates, shares[name], now) for name, workers in pools.items()}


def _workers_needed(
    context: PlanContext, workers: Sequence[Candidate], rates: Mapping[str, float], shares: Mapping[str, float], now: float
) -> int:
    if not shares:
        return 0
    estimates, tuning = context.costs.estimates, context.fleet.tuning
    any_worker = workers[0]  # any worker will do: measurements are pooled across workers
    busy_slots = math.fsum(share * rates[model] * estimates.model_service_s(any_worker, model) for model, share in shares.items())
    by_slots = busy_slots / tuning.spare_utilization / fmean([each.state.slots for each in workers]) if estimates.is_service_known else 0.0
    memory_bytes = fmean([(each.state.memory_capacity_bytes - each.unusable_bytes) * context.fleet.memory_share(each) for each in workers])
    by_memory = sum(estimates.size_bytes(any_worker, model) for model in shares) / memory_bytes if memory_bytes else 0.0
    gpus = max(1, len(any_worker.state.pools) - 1)
    replicas = {model: share * _replicas_needed(context, model, now) for model, share in shares.items()}
    by_work = math.fsum(count / (gpus if context.fleet.can_replicate(model) else 1) for model, count in replicas.items())
    return max(1, math.ceil(max(by_slots, by_memory, by_work)))


def _replicas_needed(context: PlanContext, model: str, now: float) -> float:
    """Return how many replicas the model's work keeps busy, or its conversations fill, with some to spare."""
    load = load_of(model, context.fleet, context.costs.estimates, now)
    return max(load.exclusive / WORK_UTILIZATION, load.fill / context.fleet.tuning.spare_utilization)
