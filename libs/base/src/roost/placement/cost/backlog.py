"""Count the requests queued in the scheduler that could use a worker's slots. Idling those slots delays all of them."""

from __future__ import annotations

import math

from roost.placement.cost.demand import Demand
from roost.placement.state.candidate import Candidate, Group

CACHE_TTL_S = 0.05  # one report interval; recounting for every cost would be O(queues)


class Backlog:
    """Caches the scheduler's queue lengths, summed per worker group, for CACHE_TTL_S."""

    def __init__(self, demand: Demand) -> None:
        self._demand = demand
        self._as_of = -math.inf
        self._queued: dict[str, int] = {}
        self._sums: dict[Group, int] = {}

    def for_other_models(self, model: str, candidate: Candidate, now: float) -> int:
        """Count the queued requests for other models that the worker can load and has no failures for."""
        if not 0 <= now - self._as_of <= CACHE_TTL_S:
            self._as_of, self._queued, self._sums = now, dict(self._demand.queued_by_model), {}
        group = candidate.group
        waiting = self._sums.get(group)
        if waiting is None:
            waiting = self._sums[group] = sum([self._waiting(name, group) for name in self._queued])
        for name in candidate.state.failing:
            if name != model:
                waiting -= self._waiting(name, group)
        return waiting - self._waiting(model, group)

    def _waiting(self, model: str, group: Group) -> int:
        return self._queued.get(model, 0) if group.is_open or model in group.loadable else 0

    def __repr__(self) -> str:
        return f"<Backlog of {len(self._queued)} queues at {self._as_of:.3f} s>"
