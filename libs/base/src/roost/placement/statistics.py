"""What became of the decisions: hits, cold starts and joins, each decision counted once.

State: four counts, and the provisional count of recent decisions whose outcome has not arrived. Invariant:
`hits + cold_starts + joins == total_requests`. A decision counts by what it expects at once and is corrected, once, by its outcome: by what
its request found, or taken back where the worker refused it. One whose outcome never comes, or comes after 131,072 later decisions, keeps
its provisional count. That is a byte in a ring, by the decision's number: to file it by its name costs a twentieth of a decision.

Where several deciders place requests on the same workers, none hears what became of all that it decided. There each has the counts of the
worker that reports to it (`told`), whoever decided: the sum over the deciders is then what was found, to the request.
"""

from __future__ import annotations

from roost.cluster.worker_state import CacheCounters, CacheResult, DecisionOutcome
from roost.placement.decision import Action

RECENT_DECISIONS = 131_072  # thirteen seconds at 10,000 decisions/s, hours at 10/s
MAX_DIGITS = 18  # of a decision's number

# An enum's member is looked up in Python each time it is named: too slow for each decision.
_SERVE = Action.SERVE
_HIT = CacheResult.HIT
_COLD_START = CacheResult.COLD_START
_JOIN = CacheResult.JOIN
_SETTLED, _AS_HIT, _AS_COLD_START, _AS_JOIN = 0, 1, 2, 3  # in the ring


class PlacementStatistics:
    """Counts since the decider started. The id of each of its decisions is `prefix` and a number, which rises."""

    def __init__(self, prefix: str = "", recent_decisions: int = RECENT_DECISIONS) -> None:
        self.total_requests = 0
        self.hits = 0  # requests that found their model ready
        self.cold_starts = 0  # requests that caused a load
        self.joins = 0  # requests that waited for a load already under way
        self._prefix = prefix
        self._provisional = bytearray()  # until something is decided
        self._last = 0
        self._recent_decisions = recent_decisions

    @property
    def cache_hit_rate(self) -> float:
        """Hits divided by requests, 0.0 before the first."""
        return self.hits / self.total_requests if self.total_requests else 0.0

    def decided(self, number: int, action: Action, *, is_join: bool = False) -> None:
        """Count a decision by what it expects. `is_join`: of one that is to wait for the model, that its load is under way."""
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

    def waited_for_load(self, decision_id: str) -> None:
        """A decision to serve was made for a request that had waited here until its model was loaded: it is a join.

        So says its worker, too, unless it finds otherwise: then that counts, as for any decision.
        """
        place = self._place_of(decision_id)
        if self._taken(place) is not None:
            self._count(_HIT, -1)
            self.joins += 1
            self._provisional[place] = _AS_JOIN

    def settled(self, outcome: DecisionOutcome) -> None:
        """Correct a decision by what its request found. Decisions of others, and outcomes told twice, change nothing."""
        expected = self._taken(self._place_of(outcome.decision_id))
        if expected is not None and expected is not outcome.cache_result:
            self._count(expected, -1)
            if outcome.cache_result is CacheResult.REFUSED:
                self.total_requests -= 1
            else:
                self._count(outcome.cache_result, 1)

    def told(self, counters: CacheCounters) -> None:
        """What a worker has counted, in place of what was counted here."""
        self.hits, self.cold_starts, self.joins = counters.hits, counters.cold_starts, counters.joins
        self.total_requests = counters.hits + counters.cold_starts + counters.joins

    def _place_of(self, decision_id: str) -> int:
        """In the ring; -1 if it is none of the recent ones."""
        if not decision_id.startswith(self._prefix):
            return -1
        digits = decision_id[len(self._prefix) :]
        if len(digits) > MAX_DIGITS or not digits.isdecimal():
            return -1
        number = int(digits)
        return number % self._recent_decisions if self._provisional and 0 <= self._last - number < self._recent_decisions else -1

    def _taken(self, place: int) -> CacheResult | None:
        """What the decision counts as, the first time it is asked for."""
        if place < 0:
            return None
        expected, self._provisional[place] = self._provisional[place], _SETTLED
        if expected == _SETTLED:
            return None
        return _HIT if expected == _AS_HIT else _JOIN if expected == _AS_JOIN else _COLD_START

    def _count(self, result: CacheResult, by: int) -> None:
        if result is _HIT:
            self.hits += by
        elif result is _COLD_START:
            self.cold_starts += by
        else:
            self.joins += by

    def __repr__(self) -> str:
        return f"<PlacementStatistics {self.total_requests} requests: {self.hits} hits, {self.cold_starts} cold starts, {self.joins} joins>"
