"""Lifeguard's local health multiplier (section IV-A), which slows probing when this node itself seems unhealthy.

The score ranges from 0 (healthy) to `maximum`. The probe interval and timeout are multiplied by score + 1.
"""

from __future__ import annotations


class LocalHealth:
    """A saturating counter of signs that this node, rather than its peers, is slow."""

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._score = 0

    @property
    def score(self) -> int:
        return self._score

    def probe_succeeded(self) -> None:
        self._move(-1)

    def probe_failed(self, expected_nacks: int, nacks: int) -> None:
        """Add 1 for each missing nack, which suggests a local problem. Without helpers, add 1 for the failure itself."""
        self._move(max(0, expected_nacks - nacks) if expected_nacks > 0 else 1)

    def refuted(self) -> None:
        """Add 1 because this node had to refute a suspicion."""
        self._move(1)

    def was_late(self) -> None:
        """Add 1 because this node's timers fired late."""
        self._move(1)

    def scale(self, seconds: float) -> float:
        return seconds * (self._score + 1)

    def _move(self, by: int) -> None:
        self._score = min(self._maximum, max(0, self._score + by))

    def __repr__(self) -> str:
        return f"<LocalHealth {self._score}/{self._maximum}>"
