"""Evaluate eviction orders on a request sequence, for equal-sized models that load instantly. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable

from roost.lab.experiments.rules.keep_alive import ModelArrivals
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.victims import VictimOrder

MakeOrder = Callable[[Callable[[str], float], int], VictimOrder]


def hits(arrivals: ModelArrivals, capacity: int, make: MakeOrder) -> int:
    """Count the cache hits of an eviction order with space for `capacity` models."""
    order, hit_count = make(lambda _: 1.0, capacity), 0
    resident: dict[str, Residency] = {}
    for number, (now, model) in enumerate(arrivals):
        order.used(model, 1, now)
        if model in resident:
            hit_count += 1
        else:
            if len(resident) >= capacity:
                del resident[min(resident.values(), key=lambda each: order.rank(each, now)).name]
            resident[model] = Residency(number, model, 1, ready_at=-math.inf)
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
