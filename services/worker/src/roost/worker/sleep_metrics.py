"""The worker's metrics of sleeping servers: what they cost, how long they take to wake, and which steps fail."""

from collections.abc import Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from roost.cluster.memory.pools import Holding
from roost.cluster.models.tier_use import sleepers_by_place
from roost.cluster.models.tiers import Sleeper, StoredModel, WeightsPlace
from roost.cluster.replica import ModelOrReplica

WAKE_BUCKETS: Final = (0.1, 0.25, 0.5, 0.75, 1.0, 1.5, 2.5, 5.0, 10.0, 20.0, 60.0)  # from a small model in RAM to a large one on disk
STEPS: Final = ("write", "sleep", "wake", "park", "unpark")
_KIND: Final = ("weights", "parked")


class SleepMetrics:
    """Every series exists from the start, so that `rate()` sees its first increment."""

    def __init__(self, registry: CollectorRegistry) -> None:
        text = "Sleeping servers, by where their weights are (ram, page_cache or disk) and whether they are parked."
        self._sleepers = Gauge("roost_sleepers", text, _KIND, registry=registry)
        text = "What sleeping servers take of the ram (without the page cache), the disk and the gpu."
        self._bytes = Gauge("roost_sleeper_bytes", text, ("resource",), registry=registry)
        text = "Time from asleep to ready, by where the weights were and whether the server was parked."
        self._wakes = Histogram("roost_wake_seconds", text, _KIND, registry=registry, buckets=WAKE_BUCKETS)
        text = f"Steps that failed or were overdue: {', '.join(STEPS)}."
        self._failures = Counter("roost_sleep_failures_total", text, ("step",), registry=registry)
        for place in WeightsPlace:
            for is_parked in (False, True):
                self._wakes.labels(*_kind(place, is_parked=is_parked))
        for step in STEPS:
            self._failures.labels(step)

    def update(self, stored: Mapping[ModelOrReplica, StoredModel]) -> None:
        """Set the gauges from the stored models of a worker's report."""
        by_place = sleepers_by_place(stored)
        for place in WeightsPlace:
            for is_parked in (False, True):
                count = sum(each.sleeper.is_parked == is_parked for each in by_place.get(place, {}).values())
                self._sleepers.labels(*_kind(place, is_parked=is_parked)).set(count)
        sleepers = [each for models in by_place.values() for each in models.values()]
        self._bytes.labels("ram").set(sum(Holding(each.size_bytes, each.footprint).host_bytes for each in sleepers))
        self._bytes.labels("disk").set(sum(each.sleeper.file_bytes for each in sleepers))
        self._bytes.labels("gpu").set(sum(sum(each.footprint.gpu_sizes) for each in sleepers if each.footprint is not None))

    def woke(self, sleeper: Sleeper, seconds: float) -> None:
        """Record a wake. `sleeper` describes the server before it."""
        self._wakes.labels(*_kind(sleeper.weights_in, is_parked=sleeper.is_parked)).observe(seconds)

    def step_failed(self, step: str) -> None:
        """Count a failure of one of STEPS."""
        self._failures.labels(step).inc()


def _kind(place: WeightsPlace, *, is_parked: bool) -> tuple[str, str]:
    return place.value, "true" if is_parked else "false"
