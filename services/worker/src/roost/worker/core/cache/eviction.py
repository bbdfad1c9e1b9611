"""Who leaves memory first, by the name of the rule, and the rule that finds out which of the others fits the load. Pure.

`adaptive` follows the order that would have spared most loads lately. Each order has a shadow: the names of the models that would be in
memory now if it alone had decided from the start (ghost caches, as of ARC, Megiddo and Modha, FAST 2003; experts that are followed by
their regret, as of LeCaR, Vietri et al., HotStorage 2018).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.victims import CostAware, LeastRecentlyUsed, Rank, VictimOrder

LoadSeconds = Callable[[str], float]
"""Of a model by its name, as far as known."""

WINDOWS_S: Final = (30.0, 300.0, 3_000.0)  # one of them tells models apart, whether they are asked for every second or every hour
FADES: Final = 0.998  # what was spared counts so much less with each request: the last 500 decide


class Shadow:
    """State: what one order would keep in memory, and the seconds of loads that this has spared lately."""

    def __init__(self, order: VictimOrder, budget_bytes: int) -> None:
        self.order = order
        self.spared_s = 0.0
        self._free_bytes = budget_bytes
        self._kept: dict[str, Residency] = {}
        self._uses = 0

    def used(self, name: str, size_bytes: int, load_s: float, now: float) -> None:
        """One more request asks for the model, and finds it or not."""
        self.order.used(name, size_bytes, now)
        self.spared_s *= FADES
        self._uses += 1
        kept = self._kept.get(name)
        if kept is None:
            kept = self._load(name, size_bytes, now)
        else:
            self.spared_s += load_s
        kept.last_use = self._uses

    def _load(self, name: str, size_bytes: int, now: float) -> Residency:
        self._free_bytes -= size_bytes
        while self._free_bytes < 0 and self._kept:
            victim = min(self._kept.values(), key=lambda each: self.order.rank(each, now))
            self._free_bytes += self._kept.pop(victim.name).size_bytes
        loaded = self._kept[name] = Residency(self._uses, name, size_bytes, ready_at=-math.inf)
        return loaded

    def __repr__(self) -> str:
        return f"<Shadow of {type(self.order).__name__}: {len(self._kept)} models, {self.spared_s:.1f} s spared>"


class Adaptive:
    """The order leads that has spared most seconds of loads lately: recency, or counts that fade within seconds, minutes or an hour.

    Recency leads at first, and another order takes over when it is ahead by more than one load. Behaves badly where the load changes its
    nature every few hundred requests, for it finds out too late; and costs each request some microseconds.
    """

    def __init__(self, load_s: LoadSeconds, budget_bytes: int) -> None:
        orders: tuple[VictimOrder, ...] = (LeastRecentlyUsed(), *(CostAware(load_s, window_s) for window_s in WINDOWS_S))
        self._shadows = tuple(Shadow(order, budget_bytes) for order in orders)
        self._leads = self._shadows[0]
        self._load_s = load_s

    def used(self, name: str, size_bytes: int, now: float) -> None:
        if not size_bytes:  # it takes no memory, and never leaves for others
            return
        load_s = self._load_s(name)
        for shadow in self._shadows:
            shadow.used(name, size_bytes, load_s, now)
        best = max(self._shadows, key=lambda each: each.spared_s)
        if best.spared_s > self._leads.spared_s + load_s:
            self._leads = best

    def rank(self, residency: Residency, now: float) -> Rank:
        return self._leads.order.rank(residency, now)

    def __repr__(self) -> str:
        return f"<Adaptive, led by the {self._leads!r}>"


EVICTIONS: Mapping[str, Callable[[LoadSeconds, int], VictimOrder]] = MappingProxyType(
    {
        "lru": lambda _load_s, _budget_bytes: LeastRecentlyUsed(),
        "cost-aware": lambda load_s, _budget_bytes: CostAware(load_s),
        "adaptive": Adaptive,
    }
)
"""Made with what loads take and the bytes of memory for models."""
