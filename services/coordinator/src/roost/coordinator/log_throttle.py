"""Rate-limit repeated log messages. Pure."""

from __future__ import annotations


class LogThrottle:
    """Allows each key at most once per `every_s` seconds. Expired keys are dropped on each call."""

    def __init__(self, *, every_s: float) -> None:
        self._every_s = every_s
        self._allowed: dict[str, float] = {}

    def allows(self, key: str, now: float) -> bool:
        """Return True and record the key, unless it was allowed within the last `every_s` seconds."""
        self._expire(now)
        if key in self._allowed:
            return False
        self._allowed[key] = now
        return True

    def _expire(self, now: float) -> None:
        while self._allowed:
            oldest = next(iter(self._allowed))
            if now - self._allowed[oldest] < self._every_s:
                return
            del self._allowed[oldest]

    def __len__(self) -> int:
        return len(self._allowed)
