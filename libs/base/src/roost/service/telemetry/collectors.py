"""Lock-free metrics for hot paths: plain integers that become Prometheus samples at scrape time.

prometheus_client needs a lock and about 8 calls per event; these need 1 call. That is safe because only the event loop writes. At worst, a
scrape sees an event in one series but not yet in another.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from roost.service.telemetry.series import CounterSeries, HistogramSeries


class FastCounter(Collector):
    """A lock-free Prometheus counter."""

    def __init__(self, name: str, documentation: str, labels: Sequence[str], registry: CollectorRegistry) -> None:
        self._name = name
        self._documentation = documentation
        self._labels = tuple(labels)
        self._series: dict[tuple[str, ...], CounterSeries] = {}
        registry.register(self)

    def series(self, *labels: str) -> CounterSeries:
        """Return the series for these label values, creating it on first use."""
        return self._series.get(labels) or self._series.setdefault(labels, CounterSeries())

    def collect(self) -> Iterable[Metric]:
        family = CounterMetricFamily(self._name, self._documentation, labels=self._labels)
        for labels, series in self._series.copy().items():
            family.add_metric(labels, series.value)
        yield family

    def describe(self) -> Iterable[Metric]:
        return [CounterMetricFamily(self._name, self._documentation, labels=self._labels)]


class FastHistogram(Collector):
    """A lock-free Prometheus histogram. `bounds` are the buckets' upper bounds, ascending, without +Inf."""

    def __init__(
        self, name: str, documentation: str, registry: CollectorRegistry, *, bounds: Sequence[float], labels: Sequence[str] = ()
    ) -> None:
        self._name = name
        self._documentation = documentation
        self._labels = tuple(labels)
        self._bounds = tuple(bounds)
        self._series: dict[tuple[str, ...], HistogramSeries] = {}
        registry.register(self)

    def series(self, *labels: str) -> HistogramSeries:
        """Return the series for these label values, creating it on first use."""
        return self._series.get(labels) or self._series.setdefault(labels, HistogramSeries(self._bounds))

    def collect(self) -> Iterable[Metric]:
        family = HistogramMetricFamily(self._name, self._documentation, labels=self._labels)
        names = [*map(floatToGoString, self._bounds), "+Inf"]
        for labels, series in self._series.copy().items():
            cumulative = accumulate(series.counts.copy())
            family.add_metric(labels, list(zip(names, map(float, cumulative), strict=True)), series.total)
        yield family

    def describe(self) -> Iterable[Metric]:
        return [HistogramMetricFamily(self._name, self._documentation, labels=self._labels)]


class SnapshotGauge(Collector):
    """A gauge whose series are replaced all at once. So a scrape never sees half of an update, and a series that has ended is gone."""

    def __init__(self, name: str, documentation: str, labels: Sequence[str], registry: CollectorRegistry) -> None:
        self._name = name
        self._documentation = documentation
        self._labels = tuple(labels)
        self._values: Mapping[tuple[str, ...], float] = {}
        registry.register(self)

    def set(self, values: Mapping[tuple[str, ...], float]) -> None:
        """Export `values`, by their label values. The caller must not change them afterwards."""
        self._values = values

    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily(self._name, self._documentation, labels=self._labels)
        for labels, value in self._values.items():
            family.add_metric(labels, value)
        yield family
