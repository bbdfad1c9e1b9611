"""The simulated central control plane: one coordinator that receives every worker's reports."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from roost.cluster.decision import PlacementRequest
from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import WorkerState
from roost.scheduler.decider import Decider
from roost.scheduler.effects import CommandEffect, LivenessEffect, WorkerChangedEffect
from roost.scheduler.inputs import Reported, ReportTimeoutCheck, StreamLost
from roost.scheduler.placer import Placer
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.planes.base import SchedulerClient, SchedulerEndpoint
from roost.sim.planes.report_links import ReportReceiver, Reports, SimReportLink, SnapshotLink
from roost.sim.planes.scheduler import SimScheduler
from roost.sim.seeds import rng_for
from roost.sim.workers.worker import SimWorker

WARM_S = 1.0  # warm-up before time 0, so that every first report has arrived
TICK_S = 0.5  # interval of the coordinator's check for silent workers


@dataclass(frozen=True, slots=True)
class ViewConfig:
    """Settings for how the simulated coordinator learns worker state.

    - `reports`: the timing of workers' state reports. If None, the coordinator reads worker state directly.
    - `staleness_s`: the interval of those direct reads; 0 means always current.
    - `counts_own`: whether the coordinator counts the requests that it has routed but workers have not reported yet.
    - `reservation_bound_s`: the longest that such a request is counted.
    """

    reports: Reports | None = None
    staleness_s: float = 0.0
    counts_own: bool = True
    reservation_bound_s: float = 5.0

    @property
    def bound_s(self) -> float:
        if not self.counts_own:
            return 0.0
        return max(self.reservation_bound_s, 2.0 * self.staleness_s)


MakeScheduler = Callable[[ClusterView, str, float], Decider]
"""Builds a scheduler from its view, its name and the reservation timeout in seconds."""
_LIVENESS_TEXT = {LivenessEffect.SUSPECTED: "suspect", LivenessEffect.DIED: "dead", LivenessEffect.FORGOTTEN: "forgotten"}


class SimCentralPlane(ReportReceiver):
    """A simulated coordinator. The callback `note` receives descriptions of its events for the run's log."""

    name = "central"

    def __init__(
        self,
        event_queue: EventQueue,
        workers: Sequence[SimWorker],
        view_config: ViewConfig,
        make_scheduler: MakeScheduler,
        *,
        seed: int,
        note: Callable[[str], None],
    ) -> None:
        self._is_up = False
        self._event_queue = event_queue
        self._workers = workers
        self._by_name = {worker.node_id: worker for worker in workers}
        self._view_config = view_config
        self._make_scheduler = make_scheduler
        self.deciders: list[Decider] = []  # one per coordinator start
        self._note = note
        self._epoch = 0
        self._links: list[SimReportLink] = []
        self._snapshots: SnapshotLink | None = None
        if view_config.reports is not None:
            rng = rng_for(seed, "links to the coordinator")
            self._links = [SimReportLink(worker, self, view_config.reports, event_queue, rng) for worker in workers]

    def start(self) -> None:
        """Start the simulated coordinator, and run the warm-up in which the workers' first state reports arrive."""
        self.boot_coordinator()
        self._event_queue.run_until(0.0)

    # --- scheduling ---

    @property
    def endpoints(self) -> tuple[SchedulerEndpoint, ...]:
        return (self,)

    @property
    def is_reachable(self) -> bool:
        return self._is_up

    def schedule(self, req: SimRequest, request: PlacementRequest, client: SchedulerClient) -> None:
        if self._is_up:
            self._scheduler.schedule(req, request, client)
        else:
            client.unreachable(req)

    def _refresh(self) -> None:
        if self._snapshots is not None and self._snapshots.is_fresh:
            self._snapshots.renew()

    def _send_command(self, command: CommandEffect) -> None:
        """Deliver a coordinator command to a simulated worker, after the same network delay that worker reports have."""
        delay_s = 0.0 if self._view_config.reports is None else self._view_config.reports.delay_s
        self._event_queue.at(self._event_queue.now + delay_s, self._by_name[command.node_id].run_command, command)

    # --- worker reports ---

    @property
    def is_up(self) -> bool:
        return self._is_up

    def report(self, state: WorkerState, stream: int) -> None:
        """Pass a simulated worker's state report to the coordinator's scheduler."""
        self._scheduler.handle_event(Reported(state, True, stream), self._event_queue.now)

    def stream_lost(self, node_id: str, epoch: int, stream: int) -> None:
        """Notify the coordinator's scheduler that its connection to a simulated worker broke."""
        if self._is_up and self._scheduler.handle_event(StreamLost(node_id, epoch, stream), self._event_queue.now):
            self._note(f"coordinator suspects {node_id}")

    def _on_worker_changed(self) -> None:
        """Refresh the simulated coordinator's copy of the worker state after a change, if its scheduler needs current state right now."""
        if self._is_up and self._scheduler.needs_fresh_view:
            self._event_queue.at(self._event_queue.now, self._renew, None)

    def _renew(self, _: None) -> None:
        if self._is_up and self._scheduler.needs_fresh_view:
            self._refresh()

    def _tick(self, epoch: int) -> None:
        if epoch != self._epoch or not self._is_up:
            return
        self._scheduler.handle_event(ReportTimeoutCheck(TICK_S), self._event_queue.now)
        self._event_queue.at(self._event_queue.now + TICK_S, self._tick, epoch)

    def _on_liveness_changed(self, changed: WorkerChangedEffect) -> None:
        """Add an entry to the simulation's timeline when the coordinator marks a silent worker as suspect, dead or forgotten."""
        if changed.silent_s:
            self._note(f"coordinator: {changed.node_id} is {_LIVENESS_TEXT[changed.change]}")

    # --- crashes and restarts ---

    def boot_coordinator(self) -> None:
        if self._is_up:
            return
        self._epoch += 1
        uses_reports = self._view_config.reports is not None
        view = ClusterView() if uses_reports else ClusterView(dead_after_s=NEVER_S)
        decider = self._make_scheduler(view, f"c{self._epoch}", self._view_config.bound_s)
        self.deciders.append(decider)
        self._scheduler = SimScheduler(self._event_queue, decider, send_command=self._send_command, changed=self._on_liveness_changed)
        self._scheduler.refresh = self._refresh
        self._is_up = True
        if uses_reports:
            self._event_queue.at(self._event_queue.now + TICK_S, self._tick, self._epoch)
            if self._epoch == 1:
                for link in self._links:
                    link.connect()
            return
        later_s = 0.0 if decider.placer.can_defer or self._view_config.staleness_s else self._view_config.bound_s / 2
        self._snapshots = SnapshotLink(self._event_queue, self, every_s=self._view_config.staleness_s, arrivals_later_s=later_s)
        for worker in self._workers:
            self._snapshots.add(worker)
            if self._snapshots.is_fresh:
                worker.on_change.append(self._on_worker_changed)

    def crash_coordinator(self) -> None:
        if not self._is_up:
            return
        self._is_up = False
        for link in self._links:
            link.lost()
        for req, client in self._scheduler.crash():
            client.unreachable(req)

    def worker_crashed(self, number: int) -> None:
        if self._links:
            self._links[number].lost()
        elif self._is_up:
            worker = self._workers[number]
            self._scheduler.handle_event(StreamLost(worker.node_id, worker.epoch), self._event_queue.now)

    def worker_booted(self, number: int) -> None:
        if self._links:
            self._links[number].connect()
        elif self._snapshots is not None:
            self._snapshots.send_snapshot(self._workers[number], has_catalogue=True)

    def partition(self, numbers: frozenset[int]) -> None:
        for number in sorted(numbers):
            self._links[number].is_partitioned = True

    def heal(self, numbers: frozenset[int]) -> None:
        for number in sorted(numbers):
            link = self._links[number]
            link.is_partitioned = False
            if link.is_open:
                link.lost()  # both sides have timed out the old stream and reconnect
            else:
                link.connect()

    @property
    def placer(self) -> Placer:
        """The running coordinator's `Placer`, which chooses workers and holds the placement statistics."""
        return self._scheduler.decider.placer
