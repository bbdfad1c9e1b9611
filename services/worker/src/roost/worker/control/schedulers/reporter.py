"""Build the worker's state reports for schedulers, supplying the current time and GPU utilisation."""

import time
from collections.abc import Callable, Collection

from roost.cluster.readiness import MAX_OWED_MODELS
from roost.cluster.worker_state import DecisionOutcome, WorkerState
from roost.worker.core.reporting.reports import ReportBuilder


class Reporter:
    """Builds reports of the worker's current state with the real clocks. `gpu` returns the GPUs' utilisation, or None without any."""

    def __init__(self, builder: ReportBuilder, gpu: Callable[[], float | None]) -> None:
        self.builder = builder
        self._gpu = gpu

    def set_readiness(self, readiness: str, problem: str, owed_models: Collection[str]) -> None:
        """Set what the following reports say about the worker's part in a rollout."""
        self.builder.readiness = readiness, problem, "\n".join(sorted(owed_models)[:MAX_OWED_MODELS])

    @property
    def epoch(self) -> int:
        """The number that distinguishes this run of the worker process from earlier ones: normally its start time in Unix nanoseconds."""
        return self.builder.epoch_state.epoch

    def next_report(self, *, outcomes: tuple[DecisionOutcome, ...], follows: int = 0) -> WorkerState:
        """Build the worker's next state report for a scheduler, with the changes since report number `follows` (0: no earlier report).

        It lacks the catalogue, which can take too long to build in one step.
        """
        return self.builder.next_report(time.monotonic(), time.time(), self._gpu(), has_catalogue=False, outcomes=outcomes, follows=follows)

    def state(self) -> WorkerState:
        """Return a snapshot of the worker's state. Unlike `next_report`, do not advance the report sequence number."""
        return self.builder.state(time.monotonic(), time.time(), self._gpu())
