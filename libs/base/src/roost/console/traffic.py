"""Compute the error rate, time to first token (TTFT) and token figures that the web console shows, over a sliding window."""

import math
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

WINDOW_S: Final = 120  # as in the first row of the overview dashboard
NEITHER: Final = "neither"  # the result of a request that was not served, but is no failure of the cluster
MIN_TTFT_S: Final = 1e-4  # shorter times count as this one
BUCKETS_PER_E: Final = 50  # histogram buckets per factor of e: a percentile is within 1% of the measured time


class TrafficSummary(NamedTuple):
    """A gateway's requests in the last `window_s` seconds.

    `finished` counts the requests, `served` those that succeeded, and `errors` the failed ones by reason, most frequent first.
    `first_tokens` counts the TTFT measurements; if there are none, the percentiles and the mean are -1. `token_s` is the
    mean time between a response's tokens, or -1.
    """

    window_s: int
    finished: int
    errors: tuple[tuple[str, int], ...]
    first_tokens: int
    ttft_p50_s: float
    ttft_p95_s: float
    ttft_mean_s: float = -1
    token_s: float = -1
    prompt_tokens: int = 0
    cached_tokens: int = 0
    served: int = 0


@dataclass(slots=True)
class _SecondOfTraffic:
    second: int
    results: Counter[str] = field(default_factory=Counter)
    ttft_buckets: Counter[int] = field(default_factory=Counter)
    ttft_s: float = 0.0  # this and `token_s` are sums
    token_s: float = 0.0
    timed_responses: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0


class TrafficWindow:
    """Counts request results and TTFTs of the last WINDOW_S seconds, in steps of 1 s. Memory use does not grow with the request rate."""

    def __init__(self) -> None:
        self._seconds: deque[_SecondOfTraffic] = deque(maxlen=WINDOW_S)

    def record_result(self, result: str, now: float) -> None:
        """Count a finished request for the error rate. `result` is "ok", NEITHER or an error reason; "cancelled" requests are ignored."""
        if result != "cancelled":
            self._current(now).results[result] += 1

    def record_ttft(self, seconds: float, now: float) -> None:
        """Count a request whose first token came `seconds` after its arrival."""
        current = self._current(now)
        current.ttft_buckets[round(BUCKETS_PER_E * math.log(max(seconds, MIN_TTFT_S)))] += 1
        current.ttft_s += seconds

    def record_tokens(self, prompt_tokens: int, cached_tokens: int, token_s: float, now: float) -> None:
        """Count a served request's prompt. `token_s` is the mean time between its tokens, or 0.0 if that is unknown."""
        current = self._current(now)
        current.prompt_tokens += prompt_tokens
        current.cached_tokens += cached_tokens
        current.token_s += token_s
        current.timed_responses += token_s > 0

    def summary(self, now: float) -> TrafficSummary:
        """Return the request count, errors and TTFT percentiles of the WINDOW_S seconds before `now`."""
        results: Counter[str] = Counter()
        buckets: Counter[int] = Counter()
        recent = [each for each in self._seconds if each.second > int(now) - WINDOW_S]
        for each in recent:
            results.update(each.results)
            buckets.update(each.ttft_buckets)
        timed = sum(each.timed_responses for each in recent)
        errors = tuple((reason, count) for reason, count in results.most_common() if reason not in ("ok", NEITHER))
        return TrafficSummary(
            WINDOW_S,
            results.total(),
            errors,
            buckets.total(),
            _percentile(buckets, 50),
            _percentile(buckets, 95),
            sum(each.ttft_s for each in recent) / buckets.total() if buckets else -1,
            sum(each.token_s for each in recent) / timed if timed else -1,
            sum(each.prompt_tokens for each in recent),
            sum(each.cached_tokens for each in recent),
            results["ok"],
        )

    def _current(self, now: float) -> _SecondOfTraffic:
        second = int(now)
        if not self._seconds or self._seconds[-1].second != second:
            self._seconds.append(_SecondOfTraffic(second))
        return self._seconds[-1]


def _percentile(buckets: Counter[int], percent: int) -> float:
    """Return the nearest-rank percentile of a TTFT histogram in seconds, or -1 if the histogram is empty."""
    rank = math.ceil(buckets.total() * percent / 100)
    for bucket in sorted(buckets):
        rank -= buckets[bucket]
        if rank <= 0:
            return math.exp(bucket / BUCKETS_PER_E)
    return -1
