"""Measure how fast this worker copies conversations to and from other workers."""

import math
from typing import Final

from roost.cluster.prefix import MIN_COPY_S

MIN_TIMED_BYTES: Final = 8_000_000  # a smaller copy is mostly overhead
WEIGHT: Final = 0.5  # of the latest copy
VALID_FOR_S: Final = 600.0  # a low rate stops all copies, so nothing else would ever correct it


class CopyRate:
    """A moving average of recent copies, including those that were given up."""

    def __init__(self) -> None:
        self._bytes_per_s = 0
        self._measured_at = -math.inf

    def bytes_per_s(self, now: float) -> int:
        """Return the rate, or 0 if there was no recent copy."""
        return self._bytes_per_s if now - self._measured_at < VALID_FOR_S else 0

    def record(self, size_bytes: int, elapsed_s: float, now: float, *, was_given_up: bool = False) -> None:
        is_telling = size_bytes >= MIN_TIMED_BYTES or (was_given_up and elapsed_s >= MIN_COPY_S)
        if not (is_telling and size_bytes and elapsed_s > 0):
            return
        latest = size_bytes / elapsed_s
        earlier = self.bytes_per_s(now) or latest
        self._bytes_per_s = math.ceil(earlier + WEIGHT * (latest - earlier))
        self._measured_at = now
