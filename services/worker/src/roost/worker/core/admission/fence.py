"""Reject stale retries by attempt number, so that at most one attempt of a generation runs at a time."""

from collections import deque
from dataclasses import dataclass
from typing import Final

from roost.cluster.errors import StaleAttempt

RETENTION_S: Final = 60.0  # a delayed older attempt arrives within this time, or its connection has died
MAX_RETAINED: Final = 10_000  # finished generations; the fastest workers finish a few hundred per second


@dataclass(slots=True)
class _Generation[Run]:
    attempt: int
    run: Run | None


class Fence[Run]:
    """Rejects stale retries by remembering the highest attempt number of each running or recently finished generation request.

    An attempt is admitted only if its number is higher than the latest one. A finished generation is remembered for 60 s, or until 10,000
    others have finished. Times are monotonic seconds.
    """

    def __init__(self) -> None:
        self._generations: dict[bytes, _Generation[Run]] = {}
        self._ended: deque[tuple[float, bytes, int]] = deque()

    def enter(self, generation_id: bytes, attempt: int, run: Run, now: float) -> Run | None:
        """Record a new attempt of a request. Return the previous attempt if it is still running, for the caller to stop.

        Raises StaleAttempt if the same or a higher attempt number was already seen.
        """
        self._expire(now)
        known = self._generations.get(generation_id)
        if known is not None and attempt <= known.attempt:
            raise StaleAttempt(attempt, known.attempt)
        self._generations[generation_id] = _Generation(attempt, run)
        return None if known is None else known.run

    def leave(self, generation_id: bytes, run: Run, now: float) -> None:
        """Mark `run`, one attempt of a generation request, as finished. Do nothing if a newer attempt has replaced it."""
        known = self._generations.get(generation_id)
        if known is None or known.run is not run:
            return
        known.run = None
        self._ended.append((now, generation_id, known.attempt))
        self._expire(now)

    def _expire(self, now: float) -> None:
        while self._ended and (len(self._ended) > MAX_RETAINED or self._ended[0][0] < now - RETENTION_S):
            _, generation_id, attempt = self._ended.popleft()
            known = self._generations.get(generation_id)
            if known is not None and known.run is None and known.attempt == attempt:
                del self._generations[generation_id]

    def __len__(self) -> int:
        return len(self._generations)
