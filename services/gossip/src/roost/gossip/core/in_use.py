"""Debounce the "in use" flag that a sidecar publishes for each ready model.

A model in use cannot be evicted, so other sidecars place new loads elsewhere. The flag is set immediately and cleared after IDLE_AFTER_S
without requests, so a busy model is published only once. It is never set for a model whose requests take less than SHORT_REQUEST_S, because
that model would be idle again before the update arrived.
"""

from __future__ import annotations

import math
from collections.abc import Set as AbstractSet

from roost.cluster.worker_state import WorkerState

SHORT_REQUEST_S = 0.5  # about the time an update takes to reach all members
IDLE_AFTER_S = 1.0  # limits changes to 1 per second per model


class ModelsInUse:
    """Tracks which of one worker's models are published as in use. Time must not go backwards."""

    def __init__(self) -> None:
        self._idle_since: dict[str, float] = {}  # when each model became idle; infinite while it has running or queued requests

    def update(self, state: WorkerState, now: float) -> AbstractSet[str]:
        """Apply a worker report and return the models to publish as in use."""
        idle_since: dict[str, float] = {}
        for name, status in state.models.items():
            if not status.is_ready:
                continue
            if status.in_flight or status.queued:
                if name in self._idle_since or not _has_short_requests(state, name):
                    idle_since[name] = math.inf
            elif name in self._idle_since:
                at = min(now, self._idle_since[name])
                if now - at < IDLE_AFTER_S:
                    idle_since[name] = at
        self._idle_since = idle_since
        return idle_since.keys()

    def __repr__(self) -> str:
        return f"<ModelsInUse {', '.join(self._idle_since) or 'none'}>"


def _has_short_requests(state: WorkerState, model: str) -> bool:
    """Return whether the model's measured service time is below SHORT_REQUEST_S."""
    timing = state.timings.get(model)
    return timing is not None and 0.0 < timing.service_time_s < SHORT_REQUEST_S
