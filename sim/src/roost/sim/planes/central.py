"""The simulated central plane: one coordinator that receives every worker's reports."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import WorkerState
from roost.placement.decider import Decider
from roost.placement.effects import ChangedEffect, Errand, LivenessEffect
from roost.placement.inputs import Reported, SilenceJudged, StreamLost
from roost.placement.placer import Placer
from roost.placement.request import PlacementRequest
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
    """How the coordinator learns worker state: from `reports`, or if that is None from snapshots every `staleness_s` (0: always current).

    With `counts_own`, it counts each of its decisions as load until a report reflects it, for at most `reservation_bound_s`.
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


MakeDecider = Callable[[ClusterView, str, float], Decider]
"""Builds a scheduler from its view, its name and the reservation timeout in seconds."""
_WORDS = {LivenessEffect.SUSPECTED: "suspect", LivenessEffect.DIED: "dead", LivenessEffect.FORGOTTEN: "forgotten"}


class SimCentralPlane(ReportReceiver):
    """A simulated coordinator. `note` receives descriptions of its events for the run's log."""

    name = "central"

    def __init__(
        self,
        agenda: EventQueue,
        machines: Sequence[SimWorker],
        knowing: ViewConfig,
        make_decider: MakeDecider,
        *,
        seed: int,
        note: Callable[[str], None],
    ) -> None:
        self._is_up = False
        self._agenda = agenda
        self._machines = machines
        self._by_name = {machine.node_id: machine for machine in machines}
        self._knowing = knowing
        self._make_decider = make_decider
        self.deciders: list[Decider] = []  # one per coordinator start
        self._note = note
        self._lives = 0
        self._links: list[SimReportLink] = []
        self._board: SnapshotLink | None = None
        if knowing.reports is not None:
            rng = rng_for(seed, "links to the coordinator")
            self._links = [SimReportLink(machine, self, knowing.reports, agenda, rng) for machine in machines]

    def start(self) -> None:
        """Start the coordinator, and run until time 0 so that the workers' first reports arrive."""
        self.boot_decider()
        self._agenda.run_until(0.0)

    # --- scheduling ---

    @property
    def doors(self) -> tuple[SchedulerEndpoint, ...]:
        return (self,)

    @property
    def answers(self) -> bool:
        return self._is_up

    def ask(self, flight: SimRequest, request: PlacementRequest, asker: SchedulerClient) -> None:
        if self._is_up:
            self._deciding.ask(flight, request, asker)
        else:
            asker.unreachable(flight)

    def _refresh(self) -> None:
        if self._board is not None and self._board.is_fresh:
            self._board.renew()

    def _have_done(self, errand: Errand) -> None:
        """Send a command to a worker, with the same delay as a report."""
        delay_s = 0.0 if self._knowing.reports is None else self._knowing.reports.delay_s
        self._agenda.at(self._agenda.now + delay_s, self._by_name[errand.node_id].obey, errand)

    # --- worker reports ---

    @property
    def is_up(self) -> bool:
        return self._is_up

    def report(self, state: WorkerState, stream: int) -> None:
        """Apply a worker's report."""
        self._deciding.hear(Reported(state, True, stream), self._agenda.now)

    def stream_lost(self, node_id: str, epoch: int, stream: int) -> None:
        """Handle the loss of a worker's report stream."""
        if self._is_up and self._deciding.hear(StreamLost(node_id, epoch, stream), self._agenda.now):
            self._note(f"coordinator suspects {node_id}")

    def _somebody_changed(self) -> None:
        """Re-evaluate queued requests as soon as a worker changes. Used only when the view is always current."""
        if self._is_up and self._deciding.awaits_news:
            self._agenda.at(self._agenda.now, self._renew, None)

    def _renew(self, _: None) -> None:
        if self._is_up and self._deciding.awaits_news:
            self._refresh()

    def _tick(self, life: int) -> None:
        if life != self._lives or not self._is_up:
            return
        self._deciding.hear(SilenceJudged(TICK_S), self._agenda.now)
        self._agenda.at(self._agenda.now + TICK_S, self._tick, life)

    def _befell(self, changed: ChangedEffect) -> None:
        """Log a liveness change caused by missing reports. Broken streams are logged in `stream_lost`."""
        if changed.silent_s:
            self._note(f"coordinator: {changed.node_id} is {_WORDS[changed.life]}")

    # --- crashes and restarts ---

    def boot_decider(self) -> None:
        if self._is_up:
            return
        self._lives += 1
        is_told = self._knowing.reports is not None
        view = ClusterView() if is_told else ClusterView(dead_after_s=NEVER_S)
        decider = self._make_decider(view, f"c{self._lives}", self._knowing.bound_s)
        self.deciders.append(decider)
        self._deciding = SimScheduler(self._agenda, decider, load=self._have_done, changed=self._befell)
        self._deciding.refresh = self._refresh
        self._is_up = True
        if is_told:
            self._agenda.at(self._agenda.now + TICK_S, self._tick, self._lives)
            if self._lives == 1:
                for link in self._links:
                    link.connect()
            return
        later_s = 0.0 if decider.placer.is_patient or self._knowing.staleness_s else self._knowing.bound_s / 2
        self._board = SnapshotLink(self._agenda, self, every_s=self._knowing.staleness_s, arrivals_later_s=later_s)
        for machine in self._machines:
            self._board.add(machine)
            if self._board.is_fresh:
                machine.on_change.append(self._somebody_changed)

    def crash_decider(self) -> None:
        if not self._is_up:
            return
        self._is_up = False
        for link in self._links:
            link.lost()
        for flight, asker in self._deciding.fall():
            asker.unreachable(flight)

    def worker_crashed(self, number: int) -> None:
        if self._links:
            self._links[number].lost()
        elif self._is_up:
            machine = self._machines[number]
            self._deciding.hear(StreamLost(machine.node_id, machine.lives), self._agenda.now)

    def worker_booted(self, number: int) -> None:
        if self._links:
            self._links[number].connect()
        elif self._board is not None:
            self._board.show(self._machines[number], has_catalogue=True)

    def part(self, numbers: frozenset[int]) -> None:
        for number in sorted(numbers):
            self._links[number].is_cut = True

    def heal(self, numbers: frozenset[int]) -> None:
        for number in sorted(numbers):
            link = self._links[number]
            link.is_cut = False
            if link.is_open:
                link.lost()  # both sides have timed out the old stream and reconnect
            else:
                link.connect()

    @property
    def placer(self) -> Placer:
        """The placer of the current coordinator process."""
        return self._deciding.decider.placer

    def __repr__(self) -> str:
        return f"<SimCentralPlane {self._deciding!r}>" if self._is_up else "<SimCentralPlane down>"
