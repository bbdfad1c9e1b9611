"""Evaluate eviction orders on a request sequence, for equal-sized models that load instantly. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable

from roost.lab.experiments.rules.keep_alive import Asks
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.victims import VictimOrder

MakeOrder = Callable[[Callable[[str], float], int], VictimOrder]


def hits(asks: Asks, room: int, make: MakeOrder) -> int:
    """Count the cache hits of an eviction order with space for `capacity` models."""
    order, found = make(lambda _: 1.0, room), 0
    there: dict[str, Residency] = {}
    for number, (now, model) in enumerate(asks):
        order.used(model, 1, now)
        if model in there:
            found += 1
        else:
            if len(there) >= room:
                del there[min(there.values(), key=lambda each: order.rank(each, now)).name]
            there[model] = Residency(number, model, 1, ready_at=-math.inf)
        there[model].last_use = number
    return found


def clairvoyant_hits(asks: Asks, room: int) -> int:
    """Count the hits of the optimal order, which evicts the model needed furthest in the future (Belady, IBM Systems Journal 1966)."""
    next_use = [math.inf] * len(asks)
    seen: dict[str, int] = {}
    for number in range(len(asks) - 1, -1, -1):
        next_use[number] = seen.get(asks[number][1], math.inf)
        seen[asks[number][1]] = number
    there: dict[str, float] = {}
    found = 0
    for (_, model), returns in zip(asks, next_use, strict=True):
        if model in there:
            found += 1
        elif len(there) >= room:
            del there[max(there, key=lambda each: there[each])]
        there[model] = returns
    return found
