"""Compute the error rate and time to first token (TTFT) that the web console shows, over a sliding window."""

from __future__ import annotations

import math
from collections import Counter, deque
from typing import Final, NamedTuple

WINDOW_S: Final = 60
MIN_TTFT_S: Final = 1e-4  # shorter times count as this one
BUCKETS_PER_E: Final = 50  # histogram buckets per factor of e: a percentile is within 1% of the measured time


class TrafficSummary(NamedTuple):
    """A gateway's requests in the last `window_s` seconds.

    `finished` counts the requests that succeeded or failed, and `errors` counts the failed ones by reason, most frequent first.
    `first_tokens` counts the TTFT measurements; if there are none, both percentiles are -1.
    """

    window_s: int
    finished: int
    errors: tuple[tuple[str, int], ...]
    first_tokens: int
    ttft_p50_s: float
    ttft_p95_s: float


class _SecondOfTraffic(NamedTuple):
    second: int
    results: Counter[str]
    ttft_buckets: Counter[int]


class TrafficWindow:
    """Counts request results and TTFTs of the last WINDOW_S seconds, in steps of 1 s. Memory use does not grow with the request rate."""

    def __init__(self) -> None:
        self._seconds: deque[_SecondOfTraffic] = deque(maxlen=WINDOW_S)

    def record_result(self, result: str, now: float) -> None:
        """Count a finished request for the error rate. `result` is "ok" or an error reason; "cancelled" requests are ignored."""
        if result != "cancelled":
            self._current(now).results[result] += 1

    def record_ttft(self, seconds: float, now: float) -> None:
        """Count a request whose first token came `seconds` after its arrival."""
        self._current(now).ttft_buckets[round(BUCKETS_PER_E * math.log(max(seconds, MIN_TTFT_S)))] += 1

    def summary(self, now: float) -> TrafficSummary:
        """Return the request count, errors and TTFT percentiles of the WINDOW_S seconds before `now`."""
        results: Counter[str] = Counter()
        buckets: Counter[int] = Counter()
        for each in self._seconds:
            if each.second > int(now) - WINDOW_S:
                results.update(each.results)
                buckets.update(each.ttft_buckets)
        errors = tuple((reason, count) for reason, count in results.most_common() if reason != "ok")
        return TrafficSummary(WINDOW_S, results.total(), errors, buckets.total(), _percentile(buckets, 50), _percentile(buckets, 95))

    def _current(self, now: float) -> _SecondOfTraffic:
        second = int(now)
        if not self._seconds or self._seconds[-1].second != second:
            self._seconds.append(_SecondOfTraffic(second, Counter(), Counter()))
        return self._seconds[-1]


def _percentile(buckets: Counter[int], percent: int) -> float:
    """Return the nearest-rank percentile of a TTFT histogram in seconds, or -1 if the histogram is empty."""
    rank = math.ceil(buckets.total() * percent / 100)
    for bucket in sorted(buckets):
        rank -= buckets[bucket]
        if rank <= 0:
            return math.exp(bucket / BUCKETS_PER_E)
    return -1
