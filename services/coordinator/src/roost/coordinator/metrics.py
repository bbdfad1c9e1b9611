"""The coordinator's metrics, all of them. Called from outside the decision code; gauges are set about once a second by `measure`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from roost.cluster.errors import WorkerSuperseded
from roost.cluster.worker_state import Liveness
from roost.placement.autoscaling import WorkersWanted
from roost.placement.decider import Decider
from roost.service.admin.metrics import CommandMetrics
from roost.service.scheduler.metrics import DecisionMetrics
from roost.service.telemetry.collectors import FastCounter

REGRET_BUCKETS_S: Final = (0.001, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0)  # as requests wait


class CoordinatorMetrics(DecisionMetrics):
    """State: the collectors, registered once. `policy` is the label of every decision."""

    def __init__(self, registry: CollectorRegistry, policy: str) -> None:
        super().__init__(registry, policy)
        workers = Gauge("roost_workers", "Known workers by what is believed of their life.", ["liveness"], registry=registry)
        self._workers = {liveness: workers.labels(liveness.value) for liveness in Liveness}
        self._report_age = Gauge("roost_report_age_seconds", "Age of the oldest last report among live workers.", registry=registry)
        reports = FastCounter("roost_reports", "Reports received, by what became of them.", ["result"], registry)
        self._accepted_reports = reports.series("accepted")
        self._stale_reports = reports.series("stale")
        self._invalid_reports = reports.series("invalid")
        self._superseded = Counter(
            "roost_superseded_streams", "Workers' streams refused or ended because a newer one of that name exists.", registry=registry
        )
        self._reservations = Gauge("roost_reservations", "Decisions that no report has shown yet.", registry=registry)
        self._view_version = Gauge("roost_view_version", "Visible changes of the view since the coordinator started.", registry=registry)
        self._workers_wanted = Gauge(
            "roost_workers_wanted", "Workers that the demand of the last five minutes is worth, for an autoscaler.", registry=registry
        )
        self._wanted = WorkersWanted()
        self._regret = Histogram(
            "roost_decision_regret_seconds",
            "What sidecars' choices are expected to cost more than the coordinator's, in a sample of requests.",
            buckets=REGRET_BUCKETS_S,
            registry=registry,
        )
        compared = Counter(
            "roost_decisions_compared",
            "Requests a sidecar was asked about, too: priced; unusable: its worker gets nothing new; unanswered.",
            ["result"],
            registry=registry,
        )
        self._compared = {result: compared.labels(result) for result in ("priced", "unusable", "unanswered")}
        self.commands = CommandMetrics(registry)

    def reported(self, *, is_accepted: bool) -> None:
        (self._accepted_reports if is_accepted else self._stale_reports).count()

    def compared(self, regret_s: float | None) -> None:
        """A sidecar named a worker for a request, too; None: one that gets nothing new."""
        self._compared["unusable" if regret_s is None else "priced"].inc()
        if regret_s is not None:
            self._regret.observe(regret_s)

    def not_compared(self) -> None:
        """The sidecar that was asked could not be reached, or named no worker."""
        self._compared["unanswered"].inc()

    def bad_report(self) -> None:
        """One was refused as invalid."""
        self._invalid_reports.count()

    @contextlib.contextmanager
    def counting_superseded(self) -> Iterator[None]:
        """Around a worker's stream: counts it if it ends, alone or in a group, with WorkerSuperseded."""
        try:
            yield
        except* WorkerSuperseded:
            self._superseded.inc()
            raise

    def measure(self, decider: Decider, now: float) -> None:
        """One pass over the workers."""
        for liveness, count in decider.view.counts().items():
            self._workers[liveness].set(count)
        live = [entry for entry in decider.view.entries.values() if entry.liveness is Liveness.LIVE]
        self._report_age.set(max((entry.age_s(now) for entry in live), default=0.0))
        self._reservations.set(decider.placer.reservations)
        self._view_version.set(decider.view.version)
        self._workers_wanted.set(self._wanted.look(decider.placer.ground, now))
        self.foresaw(decider.placer.foresight.prewarmed)
