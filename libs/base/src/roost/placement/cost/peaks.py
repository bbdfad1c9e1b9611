"""The most of something in a while that slides."""

from __future__ import annotations

from collections import deque


class SlidingPeak:
    """State: what was counted lately, as far as nothing later was as much. Times are the caller's seconds and never go back."""

    def __init__(self) -> None:
        self._peaks: deque[tuple[float, int]] = deque()

    def count(self, number: int, now: float, *, for_s: float) -> int:
        """The most that was counted in the last `for_s`, this included."""
        peaks = self._peaks
        while peaks and peaks[-1][1] <= number:
            peaks.pop()
        peaks.append((now, number))
        while peaks[0][0] + for_s < now:
            peaks.popleft()
        return peaks[0][1]

    @property
    def most(self) -> int:
        """By the last count; 0 before there was one."""
        return self._peaks[0][1] if self._peaks else 0

    def __repr__(self) -> str:
        return f"<SlidingPeak {self.most}>"
