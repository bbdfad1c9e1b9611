"""Evaluate rules for a model's replica count on requests with service times. Pure.

A request without a free slot adds a replica instantly. The costs are the number of such requests and the replica-seconds held. The last
replica always stays; see `keep_alive` for that decision.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from roost.placement.cost.peaks import SlidingPeak
from roost.placement.forecast.forecaster import LOOK_EVERY_S

Stay = tuple[float, float]
"""A request's start and end time, in seconds."""
MEAN_OVER_S: Final = 60.0


class ReplicaCost(NamedTuple):
    """A replica rule's totals: requests without a free slot, and replica-seconds held."""

    without_slot: int
    held_s: float


class ReplicaRule(Protocol):
    """A rule for the replica count, evaluated at a fixed interval."""

    def wanted(self, in_flight: int, now: float) -> float:
        """Return the number of concurrent requests to provide slots for."""
        ...


class Peak:
    """Roost's rule: provide for the peak concurrency within a window as long as the cost of a cold start."""

    def __init__(self, cold_start_s: float) -> None:
        self._cold_start_s = cold_start_s
        self._peak = SlidingPeak()

    def wanted(self, in_flight: int, now: float) -> float:
        return self._peak.count(in_flight, now, for_s=self._cold_start_s)


class Mean:
    """Provide for the recent mean concurrency (rate times service time), as most autoscalers do."""

    def __init__(self) -> None:
        self._counts: deque[tuple[float, int]] = deque()
        self._sum = 0

    def wanted(self, in_flight: int, now: float) -> float:
        self._counts.append((now, in_flight))
        self._sum += in_flight
        while self._counts[0][0] < now - MEAN_OVER_S:
            self._sum -= self._counts.popleft()[1]
        return self._sum / len(self._counts)


def play(stays: Sequence[Stay], rule: ReplicaRule, slots: int) -> ReplicaCost:
    """Evaluate a replica rule, with `slots` slots per replica."""
    copies, in_flight, without_slot = 1, 0, 0
    held_s, before, looks_at = 0.0, stays[0][0], stays[0][0]
    for now, change in _changes(stays):
        while looks_at <= now:
            held_s += copies * (looks_at - before)
            copies, before = max(1, math.ceil(max(in_flight, rule.wanted(in_flight, looks_at)) / slots)), looks_at
            looks_at += LOOK_EVERY_S
        held_s += copies * (now - before)
        before = now
        in_flight += change
        if in_flight > copies * slots:
            without_slot += 1
            copies += 1
    return ReplicaCost(without_slot, held_s)


def clairvoyant_s(stays: Sequence[Stay], slots: int, cold_start_s: float) -> float:
    """Return the replica-seconds of an oracle that keeps an idle replica only if that is cheaper than reloading it."""
    changes = list(_changes(stays))
    held_s, in_flight = changes[-1][0] - changes[0][0], 0
    since: list[float] = []  # start time of each extra replica in use
    until: dict[int, float] = {}  # time at which each idle replica was last used
    for now, change in changes:
        in_flight += change
        while (len(since) + 1) * slots < in_flight:
            idle_s = now - until.get(len(since), -math.inf)
            held_s += idle_s if idle_s <= cold_start_s else 0.0
            since.append(now)
        while since and len(since) * slots >= in_flight:
            held_s += now - since.pop()
            until[len(since)] = now
    return held_s


def _changes(stays: Sequence[Stay]) -> Iterator[tuple[float, int]]:
    """Yield (time, +1 or -1) for each request's start and end, in time order. Ends sort before simultaneous starts."""
    yield from sorted([(came, 1) for came, _ in stays] + [(left, -1) for _, left in stays])
