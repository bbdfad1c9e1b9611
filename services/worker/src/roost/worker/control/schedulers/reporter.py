"""Build the worker's state reports for schedulers, supplying the current time and GPU utilisation."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from roost.cluster.gpu_status import GpuStatus
from roost.cluster.readiness import MAX_OWED_MODELS
from roost.cluster.worker_state import DecisionOutcome, WorkerState
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.core.worker_core import WorkerCore


@dataclass(frozen=True, slots=True)
class Clocks:
    """The clocks for a worker's state reports: `monotonic` measures durations, and `wall` gives timestamps in Unix seconds."""

    monotonic: Callable[[], float]
    wall: Callable[[], float]


class Reporter:
    """Builds reports of the worker's current state with the real clocks. `gpu` returns the GPUs' utilisation, or None without any."""

    def __init__(
        self,
        core: WorkerCore,
        gpu: Callable[[], float | None],
        *,
        epoch: int,
        clocks: Clocks,
        http_address: str = "",
        peer_address: str = "",
    ) -> None:
        self._reports = ReportBuilder(core, epoch=epoch, http_address=http_address, peer_address=peer_address)
        self._gpu = gpu
        self._clocks = clocks

    @property
    def address(self) -> str:
        return self._reports.address

    @address.setter
    def address(self, address: str) -> None:
        self._reports.address = address

    def set_gpu_status(self, status: GpuStatus) -> None:
        """Set what the following reports say about the worker's GPUs."""
        self._reports.gpu_status = status

    def set_readiness(self, readiness: str, problem: str, owed_models: Collection[str]) -> None:
        """Set what the following reports say about the worker's part in a rollout."""
        self._reports.readiness = readiness, problem, "\n".join(sorted(owed_models)[:MAX_OWED_MODELS])

    @property
    def epoch(self) -> int:
        """The number that distinguishes this run of the worker process from earlier ones: normally its start time in Unix nanoseconds."""
        return self._reports.epoch_state.epoch

    def raise_epoch_above(self, known_epoch: int) -> bool:
        """Advance this process's start timestamp (epoch) if the clock was set back during a restart. Return whether it changed.

        Schedulers ignore a worker whose epoch is below the highest that they have seen for its name, `known_epoch`. If `known_epoch` is in
        the future, this process takes `known_epoch` + 1.
        """
        return self._reports.epoch_state.raise_above(known_epoch, int(self._clocks.wall() * 1e9))

    def next_report(self, *, outcomes: tuple[DecisionOutcome, ...], follows: int = 0) -> WorkerState:
        """Build the worker's next state report for a scheduler, with the changes since report number `follows` (0: no earlier report).

        It lacks the catalogue, which can take too long to build in one step.
        """
        now, wall_s = self._clocks.monotonic(), self._clocks.wall()
        return self._reports.next_report(now, wall_s, self._gpu(), has_catalogue=False, outcomes=outcomes, follows=follows)

    def state(self) -> WorkerState:
        """Return a snapshot of the worker's state. Unlike `next_report`, do not advance the report sequence number."""
        return self._reports.state(self._clocks.monotonic(), self._clocks.wall(), self._gpu())
