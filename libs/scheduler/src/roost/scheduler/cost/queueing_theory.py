"""Queueing formulas for Poisson arrivals and exponential service times."""

import math

MAX_UTILIZATION = 0.9  # above this utilization, `busy / (1 - busy)` is continued along its tangent to avoid the pole at 1


def mean_queue(busy: float) -> float:
    """Return the mean number of requests in an M/M/1 system at utilization `busy`. Grows linearly above MAX_UTILIZATION, to stay finite."""
    return busy / (1.0 - busy) if busy < MAX_UTILIZATION else (busy - MAX_UTILIZATION * MAX_UTILIZATION) / (1.0 - MAX_UTILIZATION) ** 2


def mean_waiting(busy_slots: float, slots: int) -> float:
    """Return the mean queue length of an M/M/c system. Requires `busy_slots < slots`.

    Uses Sakasegawa's approximation (1977), which is exact for 1 slot and slightly high for more.
    """
    busy = busy_slots / slots
    return math.pow(busy, math.sqrt(2.0 * (slots + 1))) / (1.0 - busy)


def drain_s(service_s: float, slots: int) -> float:
    """Return the expected time until `slots` concurrent requests, each taking `service_s` on average, have all finished."""
    return service_s * (1.0 + math.log(slots))


def finished_s(running: int, queued: int, service_s: float, slots: int) -> float:
    """Return the expected time until all running and queued requests have finished. Requires at least 1 request."""
    return queued * service_s / slots + drain_s(service_s, min(slots, running + queued))
