"""Share CPU time between the generations of one model. No IO.

A prefill batch takes as long as 12 to 100 decode steps. Under round robin, a long prompt would limit other requests to one token per batch.
Prefill and decode therefore get equal time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Protocol


class Sliceable(Protocol):
    """A generation that can be time-sliced."""

    @property
    def is_prefilling(self) -> bool:
        """Whether the next slice is a prefill batch rather than a decode step."""


class TimeSlicer[G: Sliceable]:
    """Round-robin queues of prefilling and decoding generations. Picks from the queue that has had less CPU time."""

    def __init__(self) -> None:
        self._prefilling: deque[G] = deque()
        self._decoding: deque[G] = deque()
        self._prefill_lead_s = 0.0

    def __len__(self) -> int:
        return len(self._prefilling) + len(self._decoding)

    def __iter__(self) -> Iterator[G]:
        yield from self._prefilling
        yield from self._decoding

    def add(self, generation: G) -> None:
        """Append a generation to the prefill or decode queue."""
        (self._prefilling if generation.is_prefilling else self._decoding).append(generation)

    def remove(self, generation: G) -> None:
        """Remove a running request from the prefill or decode queue. Raises ValueError if it is in neither."""
        (self._prefilling if generation in self._prefilling else self._decoding).remove(generation)

    def next(self) -> G:
        """Dequeue the generation to run next. The caller adds it again after its slice. Raises IndexError if both queues are empty."""
        if not (self._prefilling and self._decoding):
            self._prefill_lead_s = 0.0
            return (self._prefilling or self._decoding).popleft()
        return (self._decoding if self._prefill_lead_s > 0 else self._prefilling).popleft()

    def charge(self, seconds: float, *, was_prefill: bool) -> None:
        """Record CPU time spent on prefill or decode, so that both get an equal share. Time counts only while both have work waiting."""
        if self._decoding if was_prefill else self._prefilling:
            self._prefill_lead_s += seconds if was_prefill else -seconds

    def __repr__(self) -> str:
        return f"<TimeSlicer {len(self._prefilling)} prefilling, {len(self._decoding)} decoding, prefill {self._prefill_lead_s:+.2f} s>"
