"""How many copies of a model there should be: rules, played against requests that take their time. Pure.

Whoever finds no slot free has another copy at once, as if it were there. What counts is how many did, and how long copies were held. The
last copy always stays: that is another question (`keeping`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from roost.placement.cost.peaks import SlidingPeak
from roost.placement.forecast.forecaster import LOOK_EVERY_S

Stay = tuple[float, float]
"""When a request came, and when it left, in seconds."""
MEAN_OVER_S: Final = 60.0


class ReplicaCost(NamedTuple):
    """What came of a rule: requests that found no slot free, and copy-seconds held."""

    without_slot: int
    held_s: float


class ReplicaRule(Protocol):
    """Asked every LOOK_EVERY_S, and when somebody found no slot."""

    def wanted(self, in_flight: int, now: float) -> float:
        """For how many requests at once there should be slots."""
        ...


class Peak:
    """Ours, as deciders do it: as many as there were at once within the time that a cold start is worth."""

    def __init__(self, cold_start_s: float) -> None:
        self._cold_start_s = cold_start_s
        self._peak = SlidingPeak()

    def wanted(self, in_flight: int, now: float) -> float:
        return self._peak.count(in_flight, now, for_s=self._cold_start_s)


class Mean:
    """As many as there were on average lately, which is rate times service time: what most forecasts of replicas go by."""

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
    """All of them, on copies of so many slots."""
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
    """The copy-seconds of who knows when each copy is wanted again, and holds it until then where that is cheaper than a load."""
    changes = list(_changes(stays))
    held_s, in_flight = changes[-1][0] - changes[0][0], 0
    since: list[float] = []  # when each copy but the first came into use, of those that are
    until: dict[int, float] = {}  # when each of the others was last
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
    """When how many more run; who leaves makes room for who comes at the same time."""
    yield from sorted([(came, 1) for came, _ in stays] + [(left, -1) for _, left in stays])
