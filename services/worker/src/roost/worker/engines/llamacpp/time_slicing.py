"""Share CPU time between the generations of one model. Pure.

A prefill batch takes as long as 12 to 100 decode steps. Under round robin, a long prompt would limit other requests to one token per batch.
Prefill and decode therefore get equal time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Generic, Protocol, TypeVar


class Sliceable(Protocol):
    """A generation that can be time-sliced."""

    @property
    def is_reading(self) -> bool:
        """Whether the next slice is a prefill batch rather than a decode step."""


G = TypeVar("G", bound=Sliceable)


class TimeSlicer(Generic[G]):
    """Round-robin queues of prefilling and decoding generations. Picks from the queue that has had less CPU time."""

    def __init__(self) -> None:
        self._reading: deque[G] = deque()
        self._writing: deque[G] = deque()
        self._ahead_s = 0.0

    def __len__(self) -> int:
        return len(self._reading) + len(self._writing)

    def __iter__(self) -> Iterator[G]:
        yield from self._reading
        yield from self._writing

    def add(self, taker: G) -> None:
        """Append a generation to the prefill or decode queue."""
        (self._reading if taker.is_reading else self._writing).append(taker)

    def remove(self, taker: G) -> None:
        """Remove a generation. Raises ValueError if it is not queued."""
        (self._reading if taker in self._reading else self._writing).remove(taker)

    def next(self) -> G:
        """Dequeue the generation to run next. The caller adds it again after its slice. Raises IndexError if both queues are empty."""
        if not (self._reading and self._writing):
            self._ahead_s = 0.0
            return (self._reading or self._writing).popleft()
        return (self._writing if self._ahead_s > 0 else self._reading).popleft()

    def took(self, seconds: float, *, was_reading: bool) -> None:
        """Charge a finished slice to its queue, if the other queue was waiting."""
        if self._writing if was_reading else self._reading:
            self._ahead_s += seconds if was_reading else -seconds

    def __repr__(self) -> str:
        return f"<TimeSlicer {len(self._reading)} prefilling, {len(self._writing)} decoding, prefill {self._ahead_s:+.2f} s>"
