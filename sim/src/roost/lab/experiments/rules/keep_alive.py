"""Replay a request sequence to compare rules for how long to keep an idle model loaded, and for which model to evict. No IO.

Requests take no time here. The costs are idle model-seconds in memory and cold starts.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from statistics import fmean, pstdev
from typing import Final, NamedTuple, Protocol

from roost.cluster.replica import Replica
from roost.scheduler.forecast.idle_gaps import COLD_START_LOADS, MIN_GAPS, SHORTEST_S, IdleGaps, KeepAliveWindow
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.victims import VictimOrder

ModelArrivals = Sequence[tuple[float, str]]
"""Requests in arrival order, as (seconds, model)."""
MakeOrder = Callable[[Callable[[str], float], int], VictimOrder]


class HoldingCost(NamedTuple):
    """What a model keep-alive policy cost in one run: its cold starts, the total seconds that models stayed loaded, and its preloads."""

    cold_starts: int
    held_s: float
    prewarms: int = 0

    def cost_s(self, cold_start_s: float) -> float:
        """Return one total cost for comparing keep-alive policies: the seconds that models spent in memory, plus penalties for loads.

        Each cold start adds `cold_start_s` seconds, and each preload adds `cold_start_s` / COLD_START_LOADS.
        """
        return self.held_s + cold_start_s * (self.cold_starts + self.prewarms / COLD_START_LOADS)


class KeepAliveRule(Protocol):
    """A keep-alive rule, which decides when an idle model is resident."""

    def record_gap(self, model: str, gap_s: float) -> None:
        """Record that a model was requested again after `gap_s` idle seconds."""

    def windows(self, model: str) -> Iterable[KeepAliveWindow]:
        """Return the time intervals in which an idle model should be in memory, in seconds since its last request.

        The intervals are ordered and disjoint. If one starts after 0, the model is preloaded then.
        """
        ...


class FixedKeepAlive:
    """Keeps an idle model loaded for a fixed `for_s` seconds, as most model servers do."""

    def __init__(self, for_s: float) -> None:
        self._windows = (KeepAliveWindow(0.0, for_s),)

    def record_gap(self, model: str, gap_s: float) -> None:
        """Ignore the model's idle period: a fixed keep-alive time does not learn from it."""

    def windows(self, model: str) -> Iterable[KeepAliveWindow]:
        del model
        return self._windows


class LearnedKeepAlive:
    """Roost's keep-alive rule, which learns from each model's idle periods. `prewarms` enables loads ahead of expected requests."""

    def __init__(self, cold_start_s: float, *, prewarms: bool = True) -> None:
        self._cold_start_s = cold_start_s
        self._prewarms = prewarms
        self._gaps = IdleGaps()

    def record_gap(self, model: str, gap_s: float) -> None:
        self._gaps.record_gap(model, gap_s)

    def windows(self, model: str) -> Iterable[KeepAliveWindow]:
        windows = self._gaps.windows(model, self._cold_start_s)
        return windows if self._prewarms else (next(windows),)


class HybridHistogram:
    """Azure Functions' keep-alive rule (Shahrad et al., ATC 2020, section 4.2), based on a histogram of the gaps between requests.

    After a request, a model is in memory from the 5th to the 99th percentile of its gaps, with a 10% margin on each side. The histogram has
    BINS bins up to `range_s`. If gaps are too few or too uniform, the model is kept for all of `range_s`. So are models with mostly longer
    gaps, for which the paper uses ARIMA.
    """

    BINS: Final = 240
    REPRESENTATIVE_CV: Final = 2.0
    MARGIN: Final = 0.1

    def __init__(self, range_s: float = 4 * 3_600.0) -> None:
        self._range_s = range_s
        self._gaps: dict[str, list[int]] = {}
        self._longer: dict[str, int] = {}

    def record_gap(self, model: str, gap_s: float) -> None:
        if gap_s >= self._range_s:
            self._longer[model] = self._longer.get(model, 0) + 1
        else:
            self._gaps.setdefault(model, [0] * self.BINS)[int(gap_s / self._range_s * self.BINS)] += 1

    def windows(self, model: str) -> Iterable[KeepAliveWindow]:
        counts = self._gaps.get(model, ())
        total = sum(counts)
        if total < max(MIN_GAPS, self._longer.get(model, 0)) or pstdev(counts) < self.REPRESENTATIVE_CV * fmean(counts):
            return (KeepAliveWindow(0.0, self._range_s),)
        bin_s = self._range_s / self.BINS
        head_s = _quantile_bin(counts, 0.05 * total) * bin_s * (1.0 - self.MARGIN)
        tail_s = (_quantile_bin(counts, 0.99 * total) + 1) * bin_s * (1.0 + self.MARGIN)
        return (KeepAliveWindow(0.0, 0.0), KeepAliveWindow(head_s, tail_s)) if head_s else (KeepAliveWindow(0.0, tail_s),)


def _quantile_bin(counts: Sequence[int], wanted: float) -> int:
    """Find a quantile in a histogram: return the index of the first bin at which the running total of `counts` reaches `wanted`."""
    return bisect_left(list(accumulate(counts)), wanted)


def evaluate_keep_alive(arrivals: ModelArrivals, rule: KeepAliveRule) -> HoldingCost:
    """Replay requests under a rule for keeping idle models loaded, and total the cold starts, preloads and time in memory."""
    last: dict[str, float] = {}
    cold_starts, held_s, prewarms = 0, 0.0, 0
    for now, model in arrivals:
        before = last.get(model)
        last[model] = now
        if before is None:
            cold_starts += 1
            continue
        gap_s = now - before
        if gap_s <= SHORTEST_S:
            held_s += gap_s
            continue
        kept = _gap_cost(rule.windows(model), gap_s)
        cold_starts, held_s, prewarms = cold_starts + kept.cold_starts, held_s + kept.held_s, prewarms + kept.prewarms
        rule.record_gap(model, gap_s)
    for model, before in last.items():
        kept = _gap_cost(rule.windows(model), arrivals[-1][0] - before)
        held_s, prewarms = held_s + kept.held_s, prewarms + kept.prewarms
    return HoldingCost(cold_starts, held_s, prewarms)


def _gap_cost(windows: Iterable[KeepAliveWindow], gap_s: float) -> HoldingCost:
    held_s, prewarms, is_resident = 0.0, 0, False
    for from_s, until_s in windows:
        if from_s >= gap_s:
            break
        prewarms += from_s > 0
        held_s += min(gap_s, until_s) - from_s
        is_resident = gap_s <= until_s
    return HoldingCost(int(not is_resident), held_s, prewarms)


def clairvoyant(arrivals: ModelArrivals, cold_start_s: float) -> HoldingCost:
    """Return the cost of unloading idle models with perfect knowledge of future requests, as a baseline for real policies.

    A model stays loaded only if its next request comes within `cold_start_s` seconds. No model is preloaded.
    """
    last: dict[str, float] = {}
    cold_starts, held_s = 0, 0.0
    for now, model in arrivals:
        gap_s = now - last.get(model, -math.inf)
        if gap_s <= max(SHORTEST_S, cold_start_s):
            held_s += gap_s
        else:
            cold_starts += 1
        last[model] = now
    return HoldingCost(cold_starts, held_s)


def least_recently_used(arrivals: ModelArrivals, capacity: int) -> HoldingCost:
    """Replay requests against an LRU cache of `capacity` models. Return the cold starts and the total time that models stayed loaded.

    Models are evicted only when the cache is full.
    """
    resident: dict[str, None] = {}
    cold_starts, held_s, before = 0, 0.0, arrivals[0][0]
    for now, model in arrivals:
        held_s += len(resident) * (now - before)
        before = now
        if model in resident:
            del resident[model]
        else:
            cold_starts += 1
            if len(resident) >= capacity:
                del resident[next(iter(resident))]
        resident[model] = None
    return HoldingCost(cold_starts, held_s)


def hits(arrivals: ModelArrivals, capacity: int, make: MakeOrder) -> int:
    """Count the cache hits of the eviction policy built by the factory `make`, with space for `capacity` models."""
    order, hit_count = make(lambda _: 1.0, capacity), 0
    resident: dict[str, Residency] = {}
    for number, (now, model) in enumerate(arrivals):
        order.used(model, 1, now)
        if model in resident:
            hit_count += 1
        else:
            if len(resident) >= capacity:
                del resident[min(resident.values(), key=lambda each: order.rank(each, now)).model]
            resident[model] = Residency(number, Replica(model), 1, ready_at=-math.inf)
        resident[model].last_use = number
    return hit_count


def clairvoyant_hits(arrivals: ModelArrivals, capacity: int) -> int:
    """Count the hits of the optimal order, which evicts the model needed furthest in the future (Belady, IBM Systems Journal 1966)."""
    next_use = [math.inf] * len(arrivals)
    seen: dict[str, int] = {}
    for number in range(len(arrivals) - 1, -1, -1):
        next_use[number] = seen.get(arrivals[number][1], math.inf)
        seen[arrivals[number][1]] = number
    resident: dict[str, float] = {}
    hit_count = 0
    for (_, model), returns in zip(arrivals, next_use, strict=True):
        if model in resident:
            hit_count += 1
        elif len(resident) >= capacity:
            del resident[max(resident, key=lambda each: resident[each])]
        resident[model] = returns
    return hit_count
