"""Eviction policies by name, and the adaptive policy that chooses among the others.

`adaptive` follows the policy that would have saved the most load time recently. Each candidate has a ghost cache of the models it would
have kept in memory (ghost caches: ARC, Megiddo and Modha, FAST 2003; choosing a policy by past results: LeCaR, Vietri et al., HotStorage
2018).
"""

import math
from collections.abc import Callable, Mapping
from typing import Final

from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.victims import CostAware, LeastRecentlyUsed, Rank, VictimOrder

LoadSeconds = Callable[[str], float]
"""Returns a model's expected load time in seconds, given its name."""

WINDOWS_S: Final = (30.0, 300.0, 3_000.0)  # demand windows, covering request rates from one per second to one per hour
DECAY: Final = 0.998  # decay per request of the saved load time: about the last 500 requests count


class GhostCache:
    """Simulates one eviction policy and tracks the load time that it would have saved recently."""

    def __init__(self, order: VictimOrder, budget_bytes: int) -> None:
        self.order = order
        self.saved_s = 0.0
        self._free_bytes = budget_bytes
        self._resident: dict[str, Residency] = {}
        self._uses = 0

    def used(self, name: str, size_bytes: int, load_s: float, now: float) -> None:
        """Replay one request against this simulated model cache. On a hit, add the avoided load time, `load_s`, to the policy's score."""
        self.order.used(name, size_bytes, now)
        self.saved_s *= DECAY
        self._uses += 1
        kept = self._resident.get(name)
        if kept is None:
            kept = self._load(name, size_bytes, now)
        else:
            self.saved_s += load_s
        kept.last_use = self._uses

    def _load(self, name: str, size_bytes: int, now: float) -> Residency:
        self._free_bytes -= size_bytes
        while self._free_bytes < 0 and self._resident:
            victim = min(self._resident.values(), key=lambda each: self.order.rank(each, now))
            self._free_bytes += self._resident.pop(victim.model).size_bytes
        loaded = self._resident[name] = Residency(self._uses, Replica(name), size_bytes, ready_at=-math.inf)
        return loaded

    def __repr__(self) -> str:
        return f"<GhostCache of {type(self.order).__name__}: {len(self._resident)} models, {self.saved_s:.1f} s spared>"


class Adaptive:
    """An eviction policy that simulates 4 others, and follows the one that would have saved the most model load time recently.

    The candidates are LRU and `CostAware` (evict what is cheapest to reload) with 3 window lengths for its request rates. It starts with
    LRU, and switches when another candidate's savings are higher by more than one model load. It costs a few microseconds per request, and
    adapts too slowly if the workload changes every few hundred requests.
    """

    def __init__(self, load_s: LoadSeconds, budget_bytes: int) -> None:
        orders: tuple[VictimOrder, ...] = (LeastRecentlyUsed(), *(CostAware(load_s, window_s) for window_s in WINDOWS_S))
        self._ghosts = tuple(GhostCache(order, budget_bytes) for order in orders)
        self._leader = self._ghosts[0]
        self._load_s = load_s

    def used(self, name: str, size_bytes: int, now: float) -> None:
        if not size_bytes:  # a model that uses no memory is never evicted
            return
        load_s = self._load_s(name)
        for ghost in self._ghosts:
            ghost.used(name, size_bytes, load_s, now)
        best = max(self._ghosts, key=lambda each: each.saved_s)
        if best.saved_s > self._leader.saved_s + load_s:
            self._leader = best

    def rank(self, residency: Residency, now: float) -> Rank:
        return self._leader.order.rank(residency, now)

    def __repr__(self) -> str:
        return f"<Adaptive, led by the {self._leader!r}>"


EVICTIONS: Mapping[str, Callable[[LoadSeconds, int], VictimOrder]] = frozendict(
    {
        "lru": lambda _load_s, _budget_bytes: LeastRecentlyUsed(),
        "cost-aware": lambda load_s, _budget_bytes: CostAware(load_s),
        "adaptive": Adaptive,
    }
)
"""Policy factories by name. Each takes a load time function and the memory budget in bytes."""
