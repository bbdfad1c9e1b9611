"""Export the workers' problems from a scheduler, which also knows of workers that Prometheus cannot scrape."""

from collections import Counter, deque
from collections.abc import Mapping
from typing import Final

from prometheus_client import CollectorRegistry

from roost.cluster.problems import DEAD, KINDS, RESTARTED, problems_of
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.infra.telemetry.collectors import SnapshotGauge
from roost.infra.telemetry.metrics import BoundedLabels

RESTARTS_WINDOW_S: Final = 600.0


class ProblemMetrics:
    """A worker that stops in good order leaves the view, so only its other restarts count."""

    def __init__(self, registry: CollectorRegistry) -> None:
        kinds = [kind for kind in KINDS if kind != DEAD]
        text = f"1 while a worker has a problem: {', '.join(kinds)}. For the last, its unplanned restarts in 10 minutes."
        self._gauge = SnapshotGauge("roost_worker_problem", text, ("worker", "problem", "model"), registry)
        self._models = BoundedLabels()
        self._epochs: dict[str, int] = {}  # of the workers that were not draining
        self._restarts: deque[tuple[float, str]] = deque()

    def measure(self, entries: Mapping[str, WorkerEntry], now: float) -> None:
        """Update the gauge, in O(workers + loaded models)."""
        self._find_restarts(entries, now)
        restarts = Counter(name for _, name in self._restarts if name in entries)
        values: dict[tuple[str, ...], float] = {(name, RESTARTED, ""): count for name, count in restarts.items()}
        for name, entry in entries.items():
            for kind, model in problems_of(entry.state, entry.liveness):
                if kind != DEAD:  # `roost_worker_alive` says that, and every gauge of a worker that is gone stays at 0
                    values[name, kind, model and self._models.label_for(model)] = 1
        self._gauge.set(values)

    def _find_restarts(self, entries: Mapping[str, WorkerEntry], now: float) -> None:
        for name, epoch in self._epochs.items():
            if (entry := entries.get(name)) is not None and entry.state.epoch not in (0, epoch):
                self._restarts.append((now, name))
        self._epochs = {name: entry.state.epoch for name, entry in entries.items() if entry.state.epoch and not entry.state.is_draining}
        while self._restarts and self._restarts[0][0] <= now - RESTARTS_WINDOW_S:
            self._restarts.popleft()
