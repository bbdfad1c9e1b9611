"""How long a worker may send nothing before its request fails over. Pure."""

from __future__ import annotations

from typing import Final

from roost.flow.config import MIN_SILENCE_S

MAX_SCALE: Final = 4.0  # of the configured limit, so that failover from a frozen worker stays bounded
HEADROOM: Final = 2.0  # the next delay may be this many times the longest one so far
LAST_WORKER_SILENCE_S: Final = 30.0  # with no other worker to go to; above the 25 s in which keepalive detects a dead connection


class SilenceLimit:
    """One request's silence timeout. It starts at `configured_s`, grows with observed delays, and never shrinks."""

    __slots__ = ("_configured_s", "seconds")

    def __init__(self, configured_s: float) -> None:
        self._configured_s = configured_s
        self.seconds = configured_s

    def observe(self, gap_s: float) -> None:
        """Record a gap without messages. A worker that is on time leaves gaps of up to MIN_SILENCE_S."""
        scaled_s = self._configured_s + HEADROOM * (gap_s - MIN_SILENCE_S)
        self.seconds = max(self.seconds, min(scaled_s, MAX_SCALE * self._configured_s))

    @property
    def last_worker_s(self) -> float:
        """The limit while no other worker can take the request."""
        return max(self.seconds, LAST_WORKER_SILENCE_S)
