"""The LRU and cost-aware eviction policies.

The better one depends on the workload; the adaptive policy in `eviction.py` chooses at run time.
"""

from collections.abc import Callable
from typing import Protocol

from roost.scheduler.cost.demand import Demand, eviction_delay_s
from roost.scheduler.tuning.values import DEFAULT_TUNING
from roost.worker.core.cache.residency import Residency

Rank = tuple[float, ...]
"""An eviction sort key: the lowest rank is evicted first."""


class VictimOrder(Protocol):
    """An eviction policy: ranks the models that the cache may evict."""

    def used(self, name: str, size_bytes: int, now: float) -> None:
        """Record a request for the model."""

    def rank(self, residency: Residency, now: float) -> Rank:
        """Return the model's eviction rank. Among equally evictable models, the lowest rank is evicted first."""


class LeastRecentlyUsed(VictimOrder):
    """Evicts the least recently used model. Performs poorly if models differ in size and load time, or on cyclic access patterns."""

    def used(self, name: str, size_bytes: int, now: float) -> None:
        """Ignore the request: LRU needs only each model's last use, which the model cache already tracks."""

    def rank(self, residency: Residency, now: float) -> Rank:
        del now
        return (residency.last_use,)


class CostAware:
    """Evicts the model with the lowest expected reload cost per byte, based on its local request rate and load time.

    Newly loaded models are evicted last. The policy performs poorly with little history, when other workers have replicas, or when requests
    are rarer than one per averaging window or come in bursts of about that length. The window is at least `window_s`, and grows with the
    longest load time seen.
    """

    def __init__(self, load_s: Callable[[str], float], window_s: float = DEFAULT_TUNING.demand_window_s) -> None:
        self._load_s = load_s
        self._window_loads = DEFAULT_TUNING.demand_window_loads * window_s / DEFAULT_TUNING.demand_window_s
        self._demand = Demand(window_s, follows_shifts=False)

    def used(self, name: str, size_bytes: int, now: float) -> None:
        del size_bytes
        self._demand.set_window(max(self._demand.window_s, self._window_loads * self._load_s(name)))
        self._demand.record_arrival(name, now)

    def rank(self, residency: Residency, now: float) -> Rank:
        load_s = self._load_s(residency.model)
        is_young = now < residency.ready_at + DEFAULT_TUNING.residency_loads * load_s
        cost_s = eviction_delay_s(self._demand.rate(residency.model, now), load_s)
        return (is_young, cost_s / residency.size_bytes, residency.last_use)
