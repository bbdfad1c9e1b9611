"""Track how much of the cluster's memory is left for extra replicas, after setting some aside for models that are not loaded yet."""

import math
from collections.abc import Iterator
from itertools import accumulate

from roost.cluster.tracking.worker_memory import empty_memory
from roost.scheduler.cost.eviction import EvictionCosts
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

CACHE_TTL_S = 0.25


class SurplusMemory:
    """Decides whether an extra replica would take memory that a model with no replica is likely to need."""

    def __init__(self, fleet: Fleet, eviction: EvictionCosts) -> None:
        self._tuning = fleet.tuning
        self._fleet, self._eviction = fleet, eviction
        self._as_of = -math.inf
        self._bytes = 0.0
        self._scarce_bytes = 0.0  # size of the largest unloaded model, if few workers have that much free

    def allows(self, candidate: Candidate, size_bytes: int, now: float) -> bool:
        """Return whether an extra replica of `size_bytes` can go on this worker without taking memory that another model will need."""
        if not 0 <= now - self._as_of <= CACHE_TTL_S:
            self._count(now)
        if size_bytes > self._bytes:
            return False
        return size_bytes >= self._scarce_bytes or size_bytes <= self._eviction.reclaimable_bytes(candidate) % self._scarce_bytes

    def _count(self, now: float) -> None:
        free = [self._reclaimable_bytes(each) for each in self._fleet.candidates()]
        wanted = list(self._unloaded_model_sizes(now))
        self._as_of, self._bytes = now, sum(free) - sum(wanted)
        largest = max(wanted, default=0.0)
        is_scarce = largest > 0 and self._bytes < math.inf and sum(free_bytes // largest for free_bytes in free) <= len(wanted)
        self._scarce_bytes = largest if is_scarce else 0.0

    def _reclaimable_bytes(self, candidate: Candidate) -> float:
        """Return a worker's part of the cluster's reclaimable memory. Shared RAM counts for the first of its workers."""
        eviction = self._eviction
        is_counted = not candidate.state.pools and self._fleet.sharing_ram_with(candidate)[0] is not candidate
        if is_counted:
            return sum([each.size_bytes for each in eviction.costless_victims(candidate)])
        return eviction.reclaimable_bytes(candidate)

    def fits_all_models(self, candidate: Candidate) -> bool:
        """Return whether the worker can hold all of its loadable models at once, so that a replica there displaces nothing."""
        sizes = accumulate(self._eviction.estimates.size_bytes(candidate, name) for name in candidate.group.loadable)
        if candidate.group.is_open or not all(size <= candidate.unpinned_bytes for size in sizes):
            return False
        free = empty_memory(candidate.state)
        for name in sorted(candidate.group.loadable):
            wanted = self._eviction.estimates.holding(candidate, name)
            if not free.has_space_for(wanted):
                return False
            free.claim(wanted)
        return True

    def invalidate(self) -> None:
        """Discard the cached count of spare memory. Call it after starting a model load, which changes what still fits."""
        self._as_of = -math.inf

    def _unloaded_model_sizes(self, now: float) -> Iterator[float]:
        fleet, eviction = self._fleet, self._eviction
        is_known = eviction.demand.is_known(now)
        for name, worker in {name: group.members[0] for group in fleet.groups() for name in group.loadable}.items():
            if fleet.has_ready(name) or fleet.loading_on(name):
                continue
            if not is_known or eviction.demand.rate(name, now) * eviction.demand.window_s > self._tuning.reserve_min_requests:
                yield eviction.estimates.size_bytes(worker, name)
