"""Bound the cardinality of metric labels whose values come from users."""

from __future__ import annotations

from typing import Final

MAX_LABELS: Final = 64
OTHER: Final = "other"


class BoundedLabels:
    """Gives the first MAX_LABELS names their own label value permanently, and maps all later names to `other`."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def label_for(self, name: str) -> str:
        """Return the label value for `name`."""
        if name in self._known:
            return name
        if len(self._known) < MAX_LABELS:
            self._known.add(name)
            return name
        return OTHER
