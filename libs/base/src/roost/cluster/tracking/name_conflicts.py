"""Detect two running workers that use the same name. Pure."""

from __future__ import annotations

from typing import Final

from roost.cluster.worker_state import WorkerState

EXPIRES_AFTER_S: Final = 10.0  # after the last rejected report; the worker retries every 2 s
CONFIRM_AFTER_S: Final = 1.0  # rejected reports must span this long, to rule out late reports from a previous run


class NameConflicts:
    """Remembers, by name, the address of a rejected duplicate worker and the times of its first and last report."""

    def __init__(self) -> None:
        self._rejected: dict[str, tuple[str, float, float]] = {}

    def record_rejection(self, state: WorkerState, now: float) -> None:
        """Record a report that was rejected because a worker with the same name has a newer epoch."""
        self._rejected = {name: each for name, each in self._rejected.items() if now - each[2] < EXPIRES_AFTER_S}
        _, since, _ = self._rejected.get(state.node_id, ("", now, now))
        self._rejected[state.node_id] = state.address, since, now

    def address_of(self, node_id: str, now: float) -> str:
        """Return the address of a confirmed duplicate of this worker, or an empty string."""
        address, since, last = self._rejected.get(node_id, ("", now, now))
        return address if last - since >= CONFIRM_AFTER_S and now - last < EXPIRES_AFTER_S else ""

    def __repr__(self) -> str:
        return f"<NameConflicts {', '.join(self._rejected) or 'none'}>"
