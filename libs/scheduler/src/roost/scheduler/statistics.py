"""Count routed requests as model cache hits, cold starts, or joins (requests that wait for a load already in progress).

Each request is counted at once by its predicted result, and corrected when the worker reports the real one. A request that the worker
rejects or sends back is uncounted. Invariant: `hits + cold_starts + joins == total_requests`.

A sidecar does not see the results of all its decisions, so it copies its local worker's counters instead.
"""

from roost.cluster.decision import Action
from roost.cluster.worker_state import CacheCounters, CacheResult, DecisionOutcome

RECENT_DECISIONS = 131_072  # 13 s at 10,000 decisions/s; results that arrive later are ignored
MAX_DIGITS = 18  # of a decision's number

# Cached: enum member lookup is too slow for every decision.
_SERVE = Action.SERVE
_HIT = CacheResult.HIT
_COLD_START = CacheResult.COLD_START
_JOIN = CacheResult.JOIN
_UNCOUNTED, _AS_HIT, _AS_COLD_START, _AS_JOIN = 0, 1, 2, 3  # values in the ring
_REPORTED = 4  # added to the value once the worker has reported the result
_RESULT_OF = {_AS_HIT: _HIT, _AS_COLD_START: _COLD_START, _AS_JOIN: _JOIN}
_VALUE_OF = {result: value for value, result in _RESULT_OF.items()}


class PlacementStatistics:
    """Counts of model cache hits and cold starts since the scheduler started.

    A request is counted when it is routed, and corrected when its worker reports the real result. To match the two, the id of each routing
    decision must be `prefix` plus an increasing number.
    """

    def __init__(self, prefix: str = "", recent_decisions: int = RECENT_DECISIONS) -> None:
        self.total_requests = 0
        self.hits = 0  # requests that found their model ready
        self.cold_starts = 0  # requests that caused a load
        self.joins = 0  # requests that waited for a load already under way
        self._prefix = prefix
        self._provisional = bytearray()  # a ring of predicted results, allocated lazily; a dict by id makes decisions 5% slower
        self._last = 0
        self._recent_decisions = recent_decisions

    @property
    def cache_hit_rate(self) -> float:
        """The share of requests that were cache hits; 0.0 before the first request."""
        return self.hits / self.total_requests if self.total_requests else 0.0

    def record_decision(self, number: int, action: Action, *, is_join: bool = False) -> None:
        """Count a routed request by its predicted result: cache hit, cold start, or wait for a model load in progress (`is_join`)."""
        self.total_requests += 1
        if action is _SERVE:
            self.hits += 1
            expected = _AS_HIT
        elif is_join:
            self.joins += 1
            expected = _AS_JOIN
        else:
            self.cold_starts += 1
            expected = _AS_COLD_START
        if not self._last and not self._provisional:
            self._provisional = bytearray(self._recent_decisions)
        self._provisional[number % self._recent_decisions] = expected
        self._last = number

    def recount_as_join(self, decision_id: str) -> None:
        """Stop counting a request as a cache hit, because it waited in the scheduler's queue while its model was loading."""
        index = self._ring_index(decision_id)
        if index >= 0 and self._provisional[index] in _RESULT_OF:
            self._count(_HIT, -1)
            self.joins += 1
            self._provisional[index] = _AS_JOIN

    def record_outcome(self, outcome: DecisionOutcome) -> None:
        """Correct the cache hit and cold start counts once a worker reports what really happened to a request.

        Duplicate reports and other schedulers' requests are ignored.
        """
        index, result = self._ring_index(outcome.decision_id), outcome.cache_result
        value = _UNCOUNTED if index < 0 else self._provisional[index]
        if value == _UNCOUNTED:
            return
        counted = _RESULT_OF[value % _REPORTED]
        if result is CacheResult.REFUSED:
            self._count(counted, -1)
            self.total_requests -= 1
            self._provisional[index] = _UNCOUNTED
        elif value < _REPORTED:
            self._provisional[index] = _REPORTED + _VALUE_OF[result]
            if result is not counted:
                self._count(counted, -1)
                self._count(result, 1)

    def set_counters(self, counters: CacheCounters) -> None:
        """Copy the model cache counters (hits, cold starts) of a sidecar's local worker into the sidecar's own statistics.

        Summing over all sidecars then gives the exact cluster total.
        """
        self.hits, self.cold_starts, self.joins = counters.hits, counters.cold_starts, counters.joins
        self.total_requests = counters.hits + counters.cold_starts + counters.joins

    def _ring_index(self, decision_id: str) -> int:
        """Return a routing decision's index in the ring buffer of recent decisions, which is used to correct the cache hit counts.

        Return -1 if the decision is too old or was made by another scheduler.
        """
        if not decision_id.startswith(self._prefix):
            return -1
        digits = decision_id[len(self._prefix) :]
        if len(digits) > MAX_DIGITS or not digits.isdecimal():
            return -1
        number = int(digits)
        return number % self._recent_decisions if self._provisional and 0 <= self._last - number < self._recent_decisions else -1

    def _count(self, result: CacheResult, by: int) -> None:
        if result is _HIT:
            self.hits += by
        elif result is _COLD_START:
            self.cold_starts += by
        else:
            self.joins += by
