"""What queueing theory expects of slots whose requests come by chance and take exponential times."""

from __future__ import annotations

import math

BUSIEST = 0.9  # share of slots beyond which the mean queue, `busy / (1 - busy)`, is continued by its tangent: it ends at 1


def mean_queue(busy: float) -> float:
    """Requests at a worker whose slots are asked for that share of their time (M/M/1), also where that is more than all."""
    return busy / (1.0 - busy) if busy < BUSIEST else (busy - BUSIEST * BUSIEST) / (1.0 - BUSIEST) ** 2


def mean_waiting(busy_slots: float, slots: int) -> float:
    """Requests in one line for so many slots, of which fewer than all are busy on average.

    M/M/c by Sakasegawa's approximation (1977): exact for one slot, a little too many for more.
    """
    busy = busy_slots / slots
    return math.pow(busy, math.sqrt(2.0 * (slots + 1))) / (1.0 - busy)


def drain_s(service_s: float, slots: int) -> float:
    """Until the last of so many exponential times has ended."""
    return service_s * (1.0 + math.log(slots))


def finished_s(running: int, queued: int, service_s: float, slots: int) -> float:
    """Until the last of them has ended, of which there is one at least: the queued ones get their slots, and then these drain."""
    return queued * service_s / slots + drain_s(service_s, min(slots, running + queued))
