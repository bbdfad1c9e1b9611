"""Decide when a worker sends its next state report to a scheduler, and when it reconnects."""

import math
from collections.abc import Mapping

from roost.cluster.replica import ModelOrReplica
from roost.cluster.rng import Rng
from roost.cluster.worker_state import NOTHING_FAILS, ModelFailure

MIN_GAP_S = 0.05  # changes are coalesced into at most 20 reports per second
URGENT_GAP_S = 0.005  # for failures: until they are reported, a failing worker appears idle and attracts more requests
FIRST_BACKOFF_S = 0.05
EARLY_ATTEMPTS = 24  # about the first 10 s; most outages are restarts that end by then
EARLY_BACKOFF_S = 0.5
MAX_BACKOFF_S = 2.0


class ReportSchedule:
    """Decides when a worker next reports its state to a scheduler: after `interval_s` seconds, or sooner if the state has changed."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._sent_at: float | None = None
        self._failing = NOTHING_FAILS
        self._gap_s = interval_s

    def changed(self, failing: Mapping[ModelOrReplica, ModelFailure] = NOTHING_FAILS) -> bool:
        """Bring the next report to the scheduler forward because the worker's state changed. Return whether its due time moved.

        The report is sent soonest if the per-model failure counts, `failing`, have changed.
        """
        gap_s = min(self._gap_s, MIN_GAP_S if failing is self._failing else URGENT_GAP_S)
        is_earlier, self._gap_s = gap_s < self._gap_s, gap_s
        return is_earlier

    def sent(self, now: float, failing: Mapping[ModelOrReplica, ModelFailure] = NOTHING_FAILS, changes_at: float = math.inf) -> None:
        """Record a report. `changes_at` is when time alone will change the state."""
        self._sent_at = now
        self._failing = failing
        self._gap_s = min(self._interval_s, max(MIN_GAP_S, changes_at - now))

    def due_in(self, now: float) -> float:
        """Return the seconds until the worker must next report its state to the scheduler, or 0.0 if that is due already."""
        if self._sent_at is None:
            return 0.0
        return max(0.0, self._sent_at + self._gap_s - now)


class ReconnectBackoff:
    """Exponential backoff with jitter for reconnects.

    The delay doubles from 50 ms up to 0.5 s, and is 2 s from the 25th failure on. Jitter scales each delay by 0.5-1.
    """

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._failures = 0

    def succeeded(self) -> None:
        self._failures = 0

    def next_wait_s(self) -> float:
        longest_s = EARLY_BACKOFF_S if self._failures < EARLY_ATTEMPTS else MAX_BACKOFF_S
        ceiling_s = min(longest_s, FIRST_BACKOFF_S * 2.0 ** min(self._failures, 30))
        self._failures += 1
        return ceiling_s * (0.5 + self._rng.random() / 2)
