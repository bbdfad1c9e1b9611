"""Labels of metrics that name what others name: as many as a monitoring system keeps without pain."""

from __future__ import annotations

from typing import Final

MOST_LABELS: Final = 64
OTHER: Final = "other"


class BoundedLabels:
    """State: the names that have a label of their own, at most MOST_LABELS, never taken back. The rest are counted as `other`."""

    def __init__(self) -> None:
        self._own: set[str] = set()

    def of(self, name: str) -> str:
        """The label under which it is counted."""
        if name in self._own:
            return name
        if len(self._own) < MOST_LABELS:
            self._own.add(name)
            return name
        return OTHER
