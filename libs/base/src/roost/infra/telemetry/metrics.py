"""Metrics common to all services, and a bound on the labels whose values come from users."""

import asyncio
import gc
import time
from collections import deque
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Final, NoReturn

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.gc_collector import GCCollector
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from roost.infra.config_reload import broken_files
from roost.infra.telemetry import logs
from roost.infra.version import installed_version

MAX_LABELS: Final = 256
OTHER: Final = "other"
GAUGES_EVERY_S: Final = 1.0  # one pass over all workers or members; scrapes come every few seconds
LAG_INTERVAL_S: Final = 0.25
_MAX_QUEUED_PAUSES: Final = 10_000
_LAG_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
_RPC_BUCKETS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)


def cache_children(*metrics: MetricWrapperBase) -> None:
    """Speed up these metrics' `labels()` with a dict cache, avoiding validation and locking. Their series must never be removed."""
    for metric in metrics:
        vars(metric)["labels"] = cache(metric.labels)


class BoundedLabels:
    """Bounds a metric label's cardinality: the first MAX_LABELS values (such as tenant names) are kept, and later ones become `other`."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def label_for(self, name: str) -> str:
        """Return `name` for use as a metric label value, or `other` if MAX_LABELS different names came before it."""
        if name in self._known:
            return name
        if len(self._known) < MAX_LABELS:
            self._known.add(name)
            return name
        return OTHER


class GrpcMetrics:
    """Counts a gRPC server's calls by service, method and code. Only registered methods count, so the labels are bounded."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._handled = Counter(
            "roost_grpc_handled", "Completed gRPC calls, by status code.", ["service", "method", "code"], registry=registry
        )
        self._handling = Histogram(
            "roost_grpc_handling_seconds",
            "Duration of the gRPC handler; for a stream, its whole lifetime.",
            ["service", "method"],
            registry=registry,
            buckets=_RPC_BUCKETS,
        )

    def method(self, service: str, method: str) -> MethodMetrics:
        """Return the metrics of one method."""
        return MethodMetrics(self._handled, self._handling.labels(service, method), service, method)


class MethodMetrics:
    """The call count and latency series of one gRPC method."""

    __slots__ = ("_by_code", "_handled", "_handling", "_method", "_service")

    def __init__(self, handled: Counter, handling: Histogram, service: str, method: str) -> None:
        self._handled = handled
        self._handling = handling
        self._service = service
        self._method = method
        self._by_code: dict[str, Counter] = {}

    def record_call(self, code: str, seconds: float) -> None:
        """Record a completed call with the status name `code`."""
        series = self._by_code.get(code)
        if series is None:
            series = self._by_code[code] = self._handled.labels(self._service, self._method, code)
        series.inc()
        self._handling.observe(seconds)


class ServiceMetrics:
    """The metrics that all services share. `service` is e.g. "coordinator". The caller creates one registry per process."""

    def __init__(self, service: str, registry: CollectorRegistry) -> None:
        # `_created` series would double the size of a scrape and are not useful. (The function is untyped.)
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.registry = registry
        self.grpc = GrpcMetrics(registry)
        Gauge("roost_build_info", "Always 1; the labels give the service and version.", ["service", "version"], registry=registry).labels(
            service, installed_version()
        ).set(1)
        self._lag = Histogram(
            "roost_event_loop_lag_seconds", "How late the event loop woke up a timer.", registry=registry, buckets=_LAG_BUCKETS
        )
        self._pauses = _GcPauses(registry)
        registry.register(_LogErrors())
        registry.register(_ConfigFiles())
        ProcessCollector(registry=registry)
        PlatformCollector(registry=registry)
        GCCollector(registry=registry)

    async def measure_event_loop_lag(self, interval_s: float = LAG_INTERVAL_S) -> NoReturn:
        """Measure event loop lag and GC pauses until cancelled. Run it in the service's TaskGroup."""
        loop = asyncio.get_running_loop()
        gc.callbacks.append(self._pauses)
        try:
            while True:
                # Multiples of the interval, so that services on one event loop wake it together.
                due = (round(loop.time() / interval_s) + 1) * interval_s
                await asyncio.sleep(due - loop.time())
                self._lag.observe(max(0.0, loop.time() - due))
                self._pauses.export()
        finally:
            gc.callbacks.remove(self._pauses)
            self._pauses.export()


class _GcPauses:
    """A `gc` callback that times collections. It only queues them, because the interrupted thread may hold the histogram's lock."""

    def __init__(self, registry: CollectorRegistry) -> None:
        help_text = "How long the garbage collector stopped the process."
        self._seconds = Histogram("roost_gc_pause_seconds", help_text, registry=registry, buckets=_LAG_BUCKETS)
        self._pauses_s: deque[float] = deque(maxlen=_MAX_QUEUED_PAUSES)
        self._began_at = time.perf_counter()

    def __call__(self, phase: str, _: Mapping[str, int]) -> None:
        if phase == "start":
            self._began_at = time.perf_counter()
        else:
            self._pauses_s.append(time.perf_counter() - self._began_at)

    def export(self) -> None:
        while self._pauses_s:
            self._seconds.observe(self._pauses_s.popleft())


class _LogErrors(Collector):
    def collect(self) -> Iterable[Metric]:
        yield CounterMetricFamily(
            "roost_log_write_errors", "Log lines that could not be written to their file or pipe.", value=logs.write_errors()
        )


class _ConfigFiles(Collector):
    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily(
            "roost_config_file_broken", "1 while the models, tenants or tokens file has an error, else 0.", labels=["file"]
        )
        broken = broken_files()
        for kind in ("models", "tenants", "tokens"):  # also when not configured, so that the alert's series always exist
            family.add_metric([kind], int(broken.get(kind, False)))
        yield family
