"""Estimate how long a generation holds a slot, from what the client has observed. Pure.

The client subtracts this from its timeout to get the start deadline that it sends to the scheduler. The estimate is the mean plus 4 mean
deviations, as for TCP timeouts (RFC 6298). Under overload every request starts at the last moment, so the mean alone would make half of
them late.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

MAX_KINDS: Final = 1_024  # least recently updated kinds are dropped first
MEAN_GAIN: Final = 1 / 8  # as RFC 6298
DEVIATION_GAIN: Final = 1 / 4
DEVIATIONS: Final = 4.0

Kind = tuple[str, int]
"""A kind of request: (model, max_tokens)."""


class ObservedServiceTimes:
    """Tracks the smoothed mean and deviation of the service time, in seconds, per kind of request."""

    def __init__(self) -> None:
        self._seen: OrderedDict[Kind, tuple[float, float]] = OrderedDict()

    def record(self, kind: Kind, served_s: float) -> None:
        """Record the service time of a completed generation."""
        known = self._seen.pop(kind, None)
        if known is None:
            self._seen[kind] = (served_s, served_s / 2)
            if len(self._seen) > MAX_KINDS:
                self._seen.popitem(last=False)
            return
        mean, deviation = known
        error = served_s - mean
        self._seen[kind] = (mean + MEAN_GAIN * error, deviation + DEVIATION_GAIN * (abs(error) - deviation))

    def expected_s(self, kind: Kind) -> float:
        """Return a high estimate of the service time for this kind of request; 0.0 if none was observed."""
        mean, deviation = self._seen.get(kind, (0.0, 0.0))
        return mean + DEVIATIONS * deviation

    def __repr__(self) -> str:
        return f"<ObservedServiceTimes of {len(self._seen)}/{MAX_KINDS} kinds>"
