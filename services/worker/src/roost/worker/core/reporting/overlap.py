"""Observe which models have had two requests at once. One caller gains nothing from a second replica, whatever the price predicts.

A scheduler cannot see this: a caller's next request often reaches it before the report that the last one has ended.
"""

import math
from typing import Final

MIN_OVERLAP_S: Final = 0.02  # a caller can have its last token a moment before the worker has ended the request


class Overlaps:
    """Remembers, for each model, when a request was last sent while another was still on this worker."""

    def __init__(self) -> None:
        self._answered_at: dict[str, float] = {}
        self._second_since: dict[str, float] = {}  # while the model has several requests
        self._overlapped_at: dict[str, float] = {}

    def arrived(self, model: str, others: int, sent_at: float, now: float) -> None:
        """Record a request that finds `others` of its model here. It may have waited in a scheduler since `sent_at`."""
        if others:
            self._second_since.setdefault(model, sent_at)
        if sent_at < self._answered_at.get(model, -math.inf) - MIN_OVERLAP_S:
            self._overlapped_at[model] = now

    def ended(self, model: str, others: int, now: float, *, is_ok: bool) -> None:
        """Record the end of a request. A cancelled one shows nothing, since its caller has left at some earlier time."""
        since = self._second_since.get(model, math.inf)
        if others < 2 and since < math.inf:
            del self._second_since[model]
        if is_ok:
            self._answered_at[model] = now
            if others >= 2 or (others and since < now - MIN_OVERLAP_S):
                self._overlapped_at[model] = now

    def overlapped_at(self, model: str, requests: int, now: float) -> float:
        """Return when a model that has this many requests now last had several, or minus infinity."""
        return now if requests >= 2 else self._overlapped_at.get(model, -math.inf)
