"""Metrics of the hottest paths: plain integers, made into Prometheus samples only when somebody scrapes.

prometheus_client takes a lock and some eight calls to count one event; here it is one call and no lock. That is sound because only the
event loop writes, and a scrape reads whole lists and integers: at worst it sees an event counted in one series and not yet in the other.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from roost.service.telemetry.series import CounterSeries, HistogramSeries


class FastCounter(Collector):
    """A counter. State: its series by label values."""

    def __init__(self, name: str, documentation: str, labels: Sequence[str], registry: CollectorRegistry) -> None:
        self._name = name
        self._documentation = documentation
        self._labels = tuple(labels)
        self._series: dict[tuple[str, ...], CounterSeries] = {}
        registry.register(self)

    def series(self, *labels: str) -> CounterSeries:
        """The series of these label values, shown from now on; the same object each time."""
        return self._series.setdefault(labels, CounterSeries())

    def collect(self) -> Iterable[Metric]:
        family = CounterMetricFamily(self._name, self._documentation, labels=self._labels)
        for labels, series in self._series.copy().items():
            family.add_metric(labels, series.value)
        yield family

    def describe(self) -> Iterable[Metric]:
        return [CounterMetricFamily(self._name, self._documentation, labels=self._labels)]


class FastHistogram(Collector):
    """A histogram. `bounds` are the buckets' upper bounds, ascending, without the infinite one."""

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
        """The series of these label values; the same object each time."""
        return self._series.setdefault(labels, HistogramSeries(self._bounds))

    def collect(self) -> Iterable[Metric]:
        family = HistogramMetricFamily(self._name, self._documentation, labels=self._labels)
        names = [*map(floatToGoString, self._bounds), "+Inf"]
        for labels, series in self._series.copy().items():
            cumulative = accumulate(series.counts.copy())
            family.add_metric(labels, list(zip(names, map(float, cumulative), strict=True)), series.total)
        yield family

    def describe(self) -> Iterable[Metric]:
        return [HistogramMetricFamily(self._name, self._documentation, labels=self._labels)]
