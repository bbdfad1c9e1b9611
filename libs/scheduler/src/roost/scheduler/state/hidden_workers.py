"""Tell a worker that has gone from one that a scheduler's restart merely hides. A conversation stays on a hidden worker.

A new scheduler does not know the workers that have yet to reconnect. And while a sidecar restarts, no other sees its worker.
"""

from typing import Final

from roost.cluster.view import ClusterView
from roost.cluster.worker_state import Liveness
from roost.scheduler.state.fleet import Fleet

# It covers a container's restart. A worker that has really gone costs each client one failed attempt in this time.
HIDDEN_FOR_S: Final = 30.0


class HiddenWorkers:
    """Knows which of the workers that the scheduler cannot see are probably still serving."""

    def __init__(self, view: ClusterView, fleet: Fleet) -> None:
        self._view = view
        self._fleet = fleet
        self._lost_at: dict[str, float] = {}

    def record_loss(self, node_id: str, now: float) -> None:
        """Record that gossip is about to hide a worker. One that was draining has really gone."""
        if self._fleet.get(node_id) is None:
            return
        self._lost_at = {name: at for name, at in self._lost_at.items() if now - at < HIDDEN_FOR_S}
        self._lost_at[node_id] = now

    def is_hidden(self, node_id: str, now: float) -> bool:
        entry = self._view.entries.get(node_id)
        if entry is not None and entry.liveness is Liveness.LIVE:
            return False
        if entry is None and now < self._fleet.first_report_at + HIDDEN_FOR_S:
            return True
        return node_id in self._lost_at and now < self._lost_at[node_id] + HIDDEN_FOR_S
