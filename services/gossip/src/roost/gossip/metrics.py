"""The sidecar's Prometheus metrics. Gauges and protocol counters are sampled once a second."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.core import CounterMetricFamily, Metric
from prometheus_client.registry import Collector

from roost.cluster.worker_state import Liveness
from roost.gossip.protocol.messages import Status
from roost.gossip.protocol.wire import REJECTIONS
from roost.scheduler_driver.metrics import ClusterGpuMetrics, CommandMetrics, DecisionMetrics
from roost.scheduler_driver.problem_metrics import ProblemMetrics

# Map the node's and driver's counters to metrics. All other counters are exported as roost_gossip_events_total.
_DATAGRAMS: Final = {"in": "datagrams_in", "out": "datagrams_out"}
_BYTES: Final = {
    ("in", "udp"): "bytes_in",
    ("out", "udp"): "bytes_out",
    ("in", "tcp"): "stream_bytes_in",
    ("out", "tcp"): "stream_bytes_out",
}
_REJECTED: Final = "rejected_"
_DROPS: Final = (
    "packets_of_my_name", "send_blocked", "send_failed", "receive_failed", "outbox_full", "frame_too_large", "streams_full",
    "streams_crowded", "streams_broken", "streams_failed", "streams_unexpected", "records_of_strangers", "deltas_of_strangers",
    "relays_full", "events_lost", "records_invalid", "view_full", "publish_too_large",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class GossipGauges:
    """A snapshot of the values that the gossip sidecar exports to Prometheus. `counts` holds all counters by name."""

    members: Mapping[Status, int]
    workers: Mapping[Liveness, int]
    ages_s: Sequence[float]
    health_score: int
    bytes_per_s: float
    interval_s: float
    reservations: int
    view_version: int
    is_worker_connected: bool
    counts: Mapping[str, int]


class GossipMetrics(DecisionMetrics):
    """The gossip sidecar's Prometheus metrics."""

    def __init__(self, registry: CollectorRegistry, policy: str) -> None:
        super().__init__(registry, policy)
        self.commands = CommandMetrics(registry)
        self.gpus = ClusterGpuMetrics(registry)
        self.problems = ProblemMetrics(registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"roost_{name}", text, labels, registry=registry)

        members = gauge("gossip_members", "Cluster members by status, including this sidecar.", "status")
        self._members = {status: members.labels(status.name.lower()) for status in Status}
        workers = gauge("workers", "Known workers by liveness.", "liveness")
        self._workers = {liveness: workers.labels(liveness.value) for liveness in Liveness}
        ages = gauge("gossip_view_age_seconds", "Age of live members' load records, from the time they were written.", "stat")
        self._ages = {stat: ages.labels(stat) for stat in ("median", "p99", "max")}
        self._health = gauge("gossip_health_score", "Lifeguard local health score. 0 is healthy; probe timeouts scale by score + 1.")
        self._rate = gauge("gossip_state_bytes_per_second", "Smoothed UDP send rate, as counted against the bandwidth budget.")
        self._interval = gauge("gossip_state_interval_seconds", "Time between state exchange rounds. Grows when bandwidth is short.")
        self._reservations = gauge("reservations", "Scheduling decisions not yet reflected in a worker report.")
        self._view_version = gauge("view_version", "Changes to the cluster view since the sidecar started.")
        self._worker_connected = gauge("gossip_worker_connected", "1 while this sidecar's own worker reports to it.")
        self._counts = _ProtocolCounterCollector()
        registry.register(self._counts)

    def measure(self, snapshot: GossipGauges) -> None:
        """Set the gossip sidecar's Prometheus gauges and counters to the values in `snapshot`."""
        self._counts.snapshot = snapshot.counts
        for status, gauge in self._members.items():
            gauge.set(snapshot.members.get(status, 0))
        for liveness, gauge in self._workers.items():
            gauge.set(snapshot.workers.get(liveness, 0))
        ages = sorted(snapshot.ages_s)
        for stat, share in (("median", 0.5), ("p99", 0.99), ("max", 1.0)):
            self._ages[stat].set(ages[min(len(ages) - 1, int(share * len(ages)))] if ages else 0.0)
        self._health.set(snapshot.health_score)
        self._rate.set(snapshot.bytes_per_s)
        self._interval.set(snapshot.interval_s)
        self._reservations.set(snapshot.reservations)
        self._view_version.set(snapshot.view_version)
        self._worker_connected.set(snapshot.is_worker_connected)


class _ProtocolCounterCollector(Collector):
    """Exports gossip counters (datagrams, bytes, drops) to Prometheus. It reads a snapshot, because scrapes run on another thread.

    Counter names are fixed in the code, so label cardinality is bounded.
    """

    def __init__(self) -> None:
        self.snapshot: Mapping[str, int] = {}

    def collect(self) -> Iterable[Metric]:
        counts = dict(self.snapshot)
        packets = CounterMetricFamily("roost_gossip_datagrams", "Datagrams sent and received.", labels=["direction"])
        for direction, name in _DATAGRAMS.items():
            packets.add_metric([direction], counts.pop(name, 0))
        volume = CounterMetricFamily("roost_gossip_bytes", "Bytes sent and received.", labels=["direction", "transport"])
        for (direction, transport), name in _BYTES.items():
            volume.add_metric([direction, transport], counts.pop(name, 0))
        drops = CounterMetricFamily("roost_gossip_drops", "Dropped packets and records by reason. Drops are not logged.", labels=["reason"])
        for reason in REJECTIONS:
            drops.add_metric([reason], counts.pop(_REJECTED + reason, 0))
        for name in _DROPS:
            drops.add_metric([name], counts.pop(name, 0))
        events = CounterMetricFamily("roost_gossip_events", "Other gossip protocol events.", labels=["event"])
        for name in sorted(counts):
            events.add_metric([name], counts[name])
        return (packets, volume, drops, events)
