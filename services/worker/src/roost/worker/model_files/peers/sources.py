"""Choose where to get a model file, by the rates that this worker has measured. No IO."""

from collections.abc import Sequence
from typing import Final

from roost.cluster.models.tiers import HUB_BYTES_PER_S, PEER_BYTES_PER_S

COORDINATOR: Final = "the coordinator"  # has uploaded files; no worker's name has a space
HUB: Final = "the hub"
MEASURE_S: Final = 3.0  # of a copy, before its rate counts
MIN_LEFT_S: Final = 10.0  # a copy that ends sooner stays where it is
MARGIN: Final = 2.0  # by which another source must be faster; rates are noisy, and a download costs traffic from outside
FORGET_S: Final = 3600.0  # a laptop's link changes


class SourceRates:
    """The rate of this worker's last copy from each source, in bytes per second. A source that is not measured is assumed to be fast."""

    def __init__(self) -> None:
        self._measured: dict[str, tuple[float, float]] = {}  # each rate, and its time

    def record(self, source: str, bytes_per_s: float, now: float) -> None:
        self._measured = {name: each for name, each in self._measured.items() if now - each[1] < FORGET_S}
        self._measured[source] = bytes_per_s, now

    def is_measured(self, source: str, now: float) -> bool:
        return source in self._measured and now - self._measured[source][1] < FORGET_S

    def rate(self, source: str, now: float) -> float:
        if self.is_measured(source, now):
            return max(1.0, self._measured[source][0])
        return HUB_BYTES_PER_S if source == COORDINATOR else PEER_BYTES_PER_S

    def fastest(self, sources: Sequence[str], now: float) -> str:
        """Return the first of the fastest sources."""
        return max(sources, key=lambda each: self.rate(each, now))

    def better_than(self, current: str, others: Sequence[str], hub_rate: float, progress: tuple[int, int], now: float) -> str:
        """Return the source to leave a copy for, or "". `progress` has its bytes so far and in all; `hub_rate` is 0.0 to rule that out.

        Another copy resumes this one, but a download starts again.
        """
        done_bytes, size_bytes = progress
        left_bytes = size_bytes - done_bytes
        left_s = left_bytes / self.rate(current, now)
        times = {each: left_bytes / self.rate(each, now) for each in others if each != current}
        if hub_rate:
            times[HUB] = size_bytes / hub_rate
        faster = [each for each, seconds in times.items() if MARGIN * seconds < left_s]
        return min(faster, key=lambda each: (each == HUB, times[each]), default="") if left_s > MIN_LEFT_S else ""
