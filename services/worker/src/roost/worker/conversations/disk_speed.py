"""Estimate how long saving a KV cache takes, from the worker's own saves. Times are monotonic seconds. No IO."""

from typing import Final

OVERHEAD_S: Final = 0.005
TIMED_BYTES: Final = 8_000_000  # a smaller save says little about the disk's speed
WEIGHT: Final = 0.2  # of a save, in the estimate
STALE_S: Final = 600.0  # a slow figure stops the saves that would correct it, so it must expire


class DiskSpeed:
    """Until a save has been measured, the disk is taken to be fast enough for the next one."""

    def __init__(self) -> None:
        self._bytes_per_s = 0.0
        self._measured_at = 0.0

    def record(self, size_bytes: int, seconds: float, now: float) -> None:
        if size_bytes < TIMED_BYTES or seconds <= 0:
            return
        weight = WEIGHT if self._is_known(now) else 1.0
        self._bytes_per_s += weight * (size_bytes / seconds - self._bytes_per_s)
        self._measured_at = now

    def save_s(self, size_bytes: int, now: float) -> float:
        return OVERHEAD_S + (size_bytes / self._bytes_per_s if self._is_known(now) else 0.0)

    def _is_known(self, now: float) -> bool:
        return self._bytes_per_s > 0 and now - self._measured_at < STALE_S
