"""Feed worker reports and stream events to the scheduler, and log and count liveness changes."""

from collections.abc import Sequence
from typing import Final

from roost.cluster.errors import WorkerSuperseded, WorkerUnreachable
from roost.cluster.reach import REMEDY
from roost.cluster.worker_state import WorkerState
from roost.coordinator.metrics import CoordinatorMetrics
from roost.coordinator.worker_streams import WorkerStreams
from roost.infra.telemetry.logs import Logger
from roost.scheduler.effects import Effect, LivenessEffect, WorkerChangedEffect
from roost.scheduler.inputs import Reported, ReportTimeoutCheck, SchedulerInput, Stopping, StreamLost
from roost.scheduler_driver.observers import Observer
from roost.scheduler_driver.shell import DeciderShell

WARN_EVERY_S: Final = 60.0  # per worker; a rejected duplicate reconnects every 2 s
NAME: Final = "the coordinator"
_LOGGED_AS_INFO: Final = {LivenessEffect.JOINED, LivenessEffect.RESTARTED, LivenessEffect.RETURNED, LivenessEffect.LEFT}


class LogThrottle:
    """Rate-limits log messages to one per key every `every_s` seconds. Expired keys are dropped on each call."""

    def __init__(self, *, every_s: float) -> None:
        self._every_s = every_s
        self._allowed: dict[str, float] = {}

    def allows(self, key: str, now: float) -> bool:
        """Return whether to log a message with this key now. After True, the key is suppressed for `every_s` seconds."""
        while self._allowed and now - self._allowed[oldest := next(iter(self._allowed))] >= self._every_s:
            del self._allowed[oldest]
        if key in self._allowed:
            return False
        self._allowed[key] = now
        return True

    def __len__(self) -> int:
        return len(self._allowed)


class LivenessObserver(Observer):
    """Logs worker liveness changes. When a worker is declared dead, ends the gRPC stream on which it sends state reports."""

    def __init__(self, log: Logger, streams: WorkerStreams) -> None:
        self._streams = streams
        self._log = log

    def record_event(self, event: SchedulerInput, now: float, effects: Sequence[Effect]) -> None:
        del now
        for effect in effects:
            if isinstance(effect, WorkerChangedEffect):
                self._log_change(event, effect)

    def _log_change(self, event: SchedulerInput, changed: WorkerChangedEffect) -> None:
        node_id, change, silent_s = changed
        log_event = self._log.info if change in _LOGGED_AS_INFO else self._log.warning
        log_event(f"worker_{_EVENT_SUFFIXES[change]}", worker_id=node_id, **_details(event, silent_s))
        if change is LivenessEffect.DIED:
            self._streams.end(node_id, WorkerUnreachable(node_id, f"it sent no report for {silent_s:.1f} s"))


_EVENT_SUFFIXES: Final = {**{change: change.value for change in LivenessEffect}, LivenessEffect.DIED: "dead"}


def _details(event: SchedulerInput, silent_s: float) -> dict[str, str | int | float]:
    if isinstance(event, Reported):
        problem = {"why": event.state.reach_problem, "fix": REMEDY} if event.state.reach_problem else {}
        return {"epoch": event.state.epoch, "address": event.state.address, **problem}
    if isinstance(event, ReportTimeoutCheck):
        return {"silent_s": round(silent_s, 1)}
    return {"why": "its stream ended"} if isinstance(event, StreamLost) else {}


class WorkerEvents:
    """Passes worker events and clock ticks to the scheduler. Use it from one event loop."""

    def __init__(self, shell: DeciderShell, *, metrics: CoordinatorMetrics, log: Logger) -> None:
        self.shell = shell
        self.metrics = metrics
        self._log = log
        self._warnings = LogThrottle(every_s=WARN_EVERY_S)

    # --- worker events ---

    def report(self, state: WorkerState, *, is_streamed: bool, stream: int = 0) -> bool:
        """Apply a worker's report. Return False if it is stale.

        Raises NoCapacity at the worker limit, or WorkerSuperseded if a streamed report is from an older run (epoch) of the worker.
        """
        is_accepted = self.shell.handle_event(Reported(state, is_streamed, stream))
        self.metrics.record_report(is_accepted=is_accepted)
        if not is_accepted and is_streamed and (later := self.shell.decider.newer_epoch(state)):
            rejection = WorkerSuperseded(state.node_id, state.epoch, later)
            self._warn_duplicate_name(rejection)
            raise rejection
        return is_accepted

    def _warn_duplicate_name(self, rejection: WorkerSuperseded) -> None:
        """Log a rate-limited warning that 2 running workers have the same name."""
        if self._warnings.allows(rejection.worker_id, self.shell.now):
            self._log.warning(
                "worker_superseded",
                worker_id=rejection.worker_id,
                epoch=rejection.epoch,
                later_epoch=rejection.current_epoch,
                fix="two live workers share this name and only the newer one is used; give each its own --node-id",
            )

    # --- time -------------------------------------------------------------------------------------

    def advance(self, *, expected_interval_s: float | None = None) -> None:
        """Time out workers that stopped reporting, and notify status watchers. `expected_interval_s` is the normal time between calls."""
        self.shell.handle_event(ReportTimeoutCheck(expected_interval_s))
        self.shell.changes.announce()

    def measure(self) -> None:
        """Update the coordinator's Prometheus gauges from the scheduler's state."""
        self.metrics.measure(self.shell.decider, self.shell.now)

    def stop(self) -> None:
        """Reject all queued requests and close the scheduler."""
        self.shell.handle_event(Stopping(NAME))
        self.shell.close()
