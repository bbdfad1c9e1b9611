"""The coordinator's Prometheus metrics. `measure` updates the gauges about once per second."""

import contextlib
from collections.abc import Iterator

from prometheus_client import CollectorRegistry, Counter, Gauge

from roost.cluster.errors import WorkerSuperseded
from roost.cluster.worker_state import Liveness
from roost.infra.telemetry.collectors import SnapshotGauge
from roost.scheduler.autoscaling import WorkersWanted
from roost.scheduler.decider import Decider
from roost.scheduler_driver.metrics import ClusterGpuMetrics, CommandMetrics, DecisionMetrics
from roost.scheduler_driver.problem_metrics import ProblemMetrics


class CoordinatorMetrics(DecisionMetrics):
    """The coordinator's Prometheus metrics. `policy` is the name of the scheduling policy, used as a label."""

    def __init__(self, registry: CollectorRegistry, policy: str) -> None:
        super().__init__(registry, policy)
        workers = Gauge("roost_workers", "Known workers by liveness.", ["liveness"], registry=registry)
        self._workers = {liveness: workers.labels(liveness.value) for liveness in Liveness}
        self._alive = SnapshotGauge("roost_worker_alive", "0 if a known worker is dead, else 1.", ["worker"], registry)
        self._report_age = Gauge("roost_report_age_seconds", "Age of the oldest last report among live workers.", registry=registry)
        reports = Counter("roost_reports", "Reports received, by result.", ["result"], registry=registry)
        self._accepted_reports = reports.labels("accepted")
        self._stale_reports = reports.labels("stale")
        self._invalid_reports = reports.labels("invalid")
        self._superseded = Counter(
            "roost_superseded_streams", "Worker streams rejected or closed because a newer one has the same name.", registry=registry
        )
        self._reservations = Gauge("roost_reservations", "Decisions not yet confirmed by a worker report.", registry=registry)
        self._view_version = Gauge("roost_view_version", "Changes to the cluster view since startup.", registry=registry)
        self._workers_wanted = Gauge(
            "roost_workers_wanted", "Workers needed for the recent peak of demand, for an autoscaler.", registry=registry
        )
        self._pool_workers_wanted = SnapshotGauge(
            "roost_pool_workers_wanted", "The same for the workers named POOL-NUMBER, such as one StatefulSet's pods.", ["pool"], registry
        )
        self._wanted = WorkersWanted()
        self._gpus = ClusterGpuMetrics(registry)
        self._problems = ProblemMetrics(registry)
        self.commands = CommandMetrics(registry)
        self.database_failing = Gauge(
            "roost_database_failing", "1 while the coordinator cannot read or write its database, else 0.", registry=registry
        )

    def record_report(self, *, is_accepted: bool) -> None:
        (self._accepted_reports if is_accepted else self._stale_reports).inc()

    def record_invalid_report(self) -> None:
        """Count a worker state report that was rejected as invalid."""
        self._invalid_reports.inc()

    @contextlib.contextmanager
    def counting_superseded(self) -> Iterator[None]:
        """Count in Prometheus each worker stream that ends because a newer one replaced it (the block raises WorkerSuperseded)."""
        try:
            yield
        except* WorkerSuperseded:
            self._superseded.inc()
            raise

    def measure(self, decider: Decider, now: float) -> None:
        """Update the gauges from the scheduler's state, in O(workers)."""
        for liveness, count in decider.view.counts().items():
            self._workers[liveness].set(count)
        self._alive.set({(name,): entry.liveness is not Liveness.DEAD for name, entry in decider.view.entries.items()})
        live = [entry for entry in decider.view.entries.values() if entry.liveness is Liveness.LIVE]
        self._report_age.set(max((entry.age_s(now) for entry in live), default=0.0))
        self._reservations.set(decider.placer.reservations)
        self._gpus.measure(live)
        self._problems.measure(decider.view.entries, now)
        self._view_version.set(decider.view.version)
        self._workers_wanted.set(self._wanted.update(decider.placer.plan_context, now))
        self._pool_workers_wanted.set({(name,): count for name, count in self._wanted.by_pool.items()})
        self.update_queued(decider.dispatcher.tickets())
        self.update_prewarms(decider.placer.forecaster.prewarmed)
