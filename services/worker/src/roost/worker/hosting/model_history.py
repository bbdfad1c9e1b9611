"""Record each load and unload with its reason: in the log, the metrics and the cluster's records."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.redaction import without_secrets
from roost.cluster.replica import Replica, log_fields
from roost.infra.telemetry.logs import get_logger
from roost.v1.records_pb2 import ModelEvent
from roost.worker.core.cache.residency import Cause, Residency
from roost.worker.metrics import WorkerMetrics

REQUEST: Final = Cause("request")
STOPPED: Final = Cause("worker_stopped")


def commanded_by(operator: str) -> Cause:
    """Return the cause of a command, which is the scheduler's own if it names no operator."""
    return Cause("operator", operator) if operator else Cause("scheduler")


class ModelHistory:
    """Passes each event to `on_event`, which fills in the worker's own fields. `clock` is that of the residencies' times."""

    def __init__(self, metrics: WorkerMetrics, clock: Callable[[], float], on_event: Callable[[ModelEvent], None]) -> None:
        self.on_event = on_event
        self._metrics = metrics
        self._clock = clock
        self._asked: list[tuple[str, Cause]] = []
        self._ready: set[Residency] = set()
        self._failed_checks: dict[str, str] = {}  # the last recorded cause, by model

    @contextmanager
    def loading(self, model: str, cause: Cause) -> Iterator[None]:
        """Give a load of the model that ends during the block this cause. Any other load is a request's."""
        self._asked.append((model, cause))
        try:
            yield
        finally:
            self._asked.remove((model, cause))

    def _cause_of(self, residency: Residency) -> Cause:
        asked = (cause for model, cause in self._asked if model == residency.model)
        return next(asked, residency.load_cause or REQUEST)

    def loaded(self, residency: Residency, max_parallel: int, *, has_slept: bool = False) -> None:
        """Record a load, before the cache is told of it."""
        self._ready.add(residency)
        self._failed_checks.pop(residency.model, None)
        cause = self._cause_of(residency)
        elapsed_s = self._clock() - residency.load_started_at
        self._emit(residency, "woke" if has_slept else "loaded", cause, elapsed_s, max_parallel)

    def load_failed(self, residency: Residency, why: str) -> None:
        """Record a load that has failed."""
        cause = self._cause_of(residency)
        self._emit(residency, "load_failed", Cause(cause.reason, why), self._clock() - residency.load_started_at)

    def download_failed(self, residency: Residency, why: str) -> None:
        self._metrics.load_ended(residency.model, is_ok=False, seconds=0.0)
        self.load_failed(residency, why)

    def check_failed(self, error: ModelLoadFailed) -> None:
        """Record that a model failed the check before its load. Each request repeats the check, so one cause is recorded once."""
        if self._failed_checks.get(error.name) != error.why:
            self._failed_checks[error.name] = error.why
            self.load_failed(Residency(key=0, replica=Replica(error.name), size_bytes=0, load_started_at=self._clock()), error.why)

    def unloaded(self, residency: Residency, *, is_asleep: bool = False) -> None:
        """Record that a model which was loaded has freed its memory, or gone to sleep."""
        cause, ready_s = residency.unload_cause or STOPPED, self._clock() - residency.ready_at if residency in self._ready else 0.0
        self._ready.discard(residency)
        self._metrics.unloaded(residency.model, cause.reason)
        if residency.why_not_asleep:
            get_logger().warning("model_not_asleep", **log_fields(residency.replica), why=residency.why_not_asleep)
        if residency.is_evicted:
            self._metrics.evicted(residency.model)
            get_logger().info("model_evicted", **log_fields(residency.replica), size_bytes=residency.size_bytes, to_load=cause.detail)
        else:
            detail = f"asked by {cause.detail}" if cause.reason == "operator" and cause.detail else cause.detail
            get_logger().info("model_unloaded", **log_fields(residency.replica), reason=cause.reason, detail=detail)
        if residency.why_not_asleep:
            cause = Cause(cause.reason, f"{cause.detail}; it could not sleep, because {residency.why_not_asleep}")
        self._emit(residency, "slept" if is_asleep else "unloaded", cause, ready_s)

    def _emit(self, residency: Residency, event: str, cause: Cause, seconds: float, max_parallel: int = 0) -> None:
        detail = without_secrets(cause.detail)[:300].encode("utf-8", "replace").decode()
        record = ModelEvent(at=time.time(), model=residency.model, event=event, reason=cause.reason, detail=detail, seconds=seconds)
        record.size_bytes, record.max_parallel = residency.size_bytes, max_parallel
        self.on_event(record)
