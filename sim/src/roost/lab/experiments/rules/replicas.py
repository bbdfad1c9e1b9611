"""Compare autoscaling rules for one model by replaying its requests' start and end times. No IO.

A request that finds all replicas full adds a replica instantly. The costs are the number of such requests and the replica-seconds held. The
last replica always stays; the module `keep_alive` evaluates when to unload that one.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from roost.scheduler.cost.peaks import SlidingPeak
from roost.scheduler.forecast.forecaster import SAMPLE_INTERVAL_S

SlotSpan = tuple[float, float]
"""A request's start and end time, in seconds."""
MEAN_OVER_S: Final = 60.0


class ReplicaCost(NamedTuple):
    """What an autoscaling rule cost over one run: the requests that found all replicas full, and the replica-seconds used."""

    without_slot: int
    held_s: float


class ReplicaRule(Protocol):
    """The interface of an autoscaling policy for one model. It is polled at a fixed interval for the concurrency to provision for."""

    def target_concurrency(self, in_flight: int, now: float) -> float:
        """Return the number of concurrent requests to provide slots for."""
        ...


class PeakRule:
    """Roost's autoscaling policy: keep enough replicas for the peak number of concurrent requests in a sliding window.

    The window is `cold_start_s` seconds long.
    """

    def __init__(self, cold_start_s: float) -> None:
        self._cold_start_s = cold_start_s
        self._peak = SlidingPeak()

    def target_concurrency(self, in_flight: int, now: float) -> float:
        return self._peak.add(in_flight, now, for_s=self._cold_start_s)


class MeanRule:
    """The usual autoscaling rule: keep enough replicas for the recent mean concurrency (request rate times service time)."""

    def __init__(self) -> None:
        self._counts: deque[tuple[float, int]] = deque()
        self._sum = 0

    def target_concurrency(self, in_flight: int, now: float) -> float:
        self._counts.append((now, in_flight))
        self._sum += in_flight
        while self._counts[0][0] < now - MEAN_OVER_S:
            self._sum -= self._counts.popleft()[1]
        return self._sum / len(self._counts)


def evaluate_autoscaling(spans: Sequence[SlotSpan], rule: ReplicaRule, slots: int) -> ReplicaCost:
    """Run an autoscaling rule over requests' (start, end) times, with `slots` slots per replica, and return its costs."""
    replicas, in_flight, without_slot = 1, 0, 0
    held_s, before, next_check_at = 0.0, spans[0][0], spans[0][0]
    for now, change in _changes(spans):
        while next_check_at <= now:
            held_s += replicas * (next_check_at - before)
            replicas, before = max(1, math.ceil(max(in_flight, rule.target_concurrency(in_flight, next_check_at)) / slots)), next_check_at
            next_check_at += SAMPLE_INTERVAL_S
        held_s += replicas * (now - before)
        before = now
        in_flight += change
        if in_flight > replicas * slots:
            without_slot += 1
            replicas += 1
    return ReplicaCost(without_slot, held_s)


def clairvoyant_s(spans: Sequence[SlotSpan], slots: int, cold_start_s: float) -> float:
    """Return the replica-seconds used by an ideal autoscaler that knows the future, as a baseline for the real rules.

    It keeps an idle replica only if that is cheaper than reloading it.
    """
    changes = list(_changes(spans))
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


def _changes(spans: Sequence[SlotSpan]) -> Iterator[tuple[float, int]]:
    """Yield (time, +1 or -1) for each request's start and end, in time order. Ends sort before simultaneous starts."""
    yield from sorted([(start, 1) for start, _ in spans] + [(end, -1) for _, end in spans])
