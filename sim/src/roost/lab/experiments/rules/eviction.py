"""Which model leaves memory first: a worker's orders, played against requests for models of one size that load at once. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable

from roost.lab.experiments.rules.keep_alive import Asks
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.victims import VictimOrder

MakeOrder = Callable[[Callable[[str], float], int], VictimOrder]


def hits(asks: Asks, room: int, make: MakeOrder) -> int:
    """Requests that found their model there, where `room` models have memory and this order says who leaves it."""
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
    """Of who puts out what is asked for last (Belady, IBM Systems Journal 1966)."""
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
