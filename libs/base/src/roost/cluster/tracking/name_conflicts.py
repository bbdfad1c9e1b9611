"""Detect two running workers that use the same name. Pure."""

from __future__ import annotations

from typing import Final

from roost.cluster.worker_state import WorkerState

LASTS_S: Final = 10.0  # after the last rejected report; the worker retries every 2 s
CERTAIN_S: Final = 1.0  # rejected reports must span this long, to rule out late reports from a previous run


class NameConflicts:
    """Remembers, by name, the address of a rejected duplicate worker and the times of its first and last report."""

    def __init__(self) -> None:
        self._refused: dict[str, tuple[str, float, float]] = {}

    def refused(self, state: WorkerState, now: float) -> None:
        """Record a report that was rejected because a worker with the same name has a newer epoch."""
        self._refused = {name: each for name, each in self._refused.items() if now - each[2] < LASTS_S}
        _, since, _ = self._refused.get(state.node_id, ("", now, now))
        self._refused[state.node_id] = state.address, since, now

    def address_of(self, node_id: str, now: float) -> str:
        """Return the address of a confirmed duplicate of this worker, or an empty string."""
        address, since, last = self._refused.get(node_id, ("", now, now))
        return address if last - since >= CERTAIN_S and now - last < LASTS_S else ""

    def __repr__(self) -> str:
        return f"<NameConflicts {', '.join(self._refused) or 'none'}>"
