"""A sliding-window maximum."""

from collections import deque


class SlidingPeak:
    """The maximum of recent samples, kept in a monotonic deque. Times are in seconds and must not decrease."""

    def __init__(self) -> None:
        self._peaks: deque[tuple[float, int]] = deque()

    def add(self, number: int, now: float, *, for_s: float) -> int:
        """Add a sample and return the maximum of the last `for_s` seconds."""
        peaks = self._peaks
        while peaks and peaks[-1][1] <= number:
            peaks.pop()
        peaks.append((now, number))
        while peaks[0][0] + for_s < now:
            peaks.popleft()
        return peaks[0][1]

    @property
    def maximum(self) -> int:
        """The largest value in the sliding window when the latest sample was added, or 0 if there are no samples."""
        return self._peaks[0][1] if self._peaks else 0
