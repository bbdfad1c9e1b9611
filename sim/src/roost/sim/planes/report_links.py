"""How a simulated scheduler learns worker state: from report streams as real workers send them, or from snapshots."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Protocol

from roost.cluster.worker_state import WorkerState
from roost.placement.rng import Rng
from roost.sim.event_queue import EventQueue
from roost.sim.workers.worker import SimWorker
from roost.worker.core.outcomes import Outcomes
from roost.worker.core.report_schedule import ReconnectBackoff, ReportSchedule


@dataclass(frozen=True, slots=True)
class Reports:
    """Worker report timing: on change, at most every 50 ms, and at least every `interval_s`. Each report takes `delay_s` to arrive."""

    interval_s: float = 1.0
    delay_s: float = 0.0005

    def __post_init__(self) -> None:
        if self.interval_s <= 0 or self.delay_s < 0:
            raise ValueError("interval_s must be more than 0 and delay_s 0 or more")


class ReportReceiver(Protocol):
    """Receives worker reports: a coordinator or a sidecar."""

    @property
    def is_up(self) -> bool: ...

    def report(self, state: WorkerState, stream: int) -> None: ...

    def stream_lost(self, node_id: str, epoch: int, stream: int) -> None: ...


class SimReportLink:
    """One worker's report stream to one scheduler. `is_second` marks the worker's second stream, which tracks outcomes separately.

    Scheduled events are ignored if their time or stream number is no longer current.
    """

    def __init__(
        self, machine: SimWorker, hears: ReportReceiver, reports: Reports, agenda: EventQueue, rng: Rng, *, is_second: bool = False
    ) -> None:
        self.is_open = False
        self.is_cut = False
        self._machine = machine
        self._hears = hears
        self._reports = reports
        self._agenda = agenda
        self._is_second = is_second
        self._backoff = ReconnectBackoff(rng)
        self._pace = ReportSchedule(reports.interval_s)
        self._stream = 0
        self._last = 0  # sequence number of the last report on this stream
        self._sent_at = 0.0
        self._due_at = -1.0
        self._retry_at = -1.0
        machine.on_change.append(self.changed)
        machine.on_arrival.append(self.changed)

    def connect(self) -> None:
        """Open the stream, or retry with backoff if the receiver is unreachable."""
        if not self._machine.is_up or self.is_open:
            return
        if not self._hears.is_up or self.is_cut:
            self._retry_at = self._agenda.now + self._backoff.next_wait_s()
            self._agenda.at(self._retry_at, self._retry, self._retry_at)
            return
        self._backoff.succeeded()
        self.is_open = True
        self._stream += 1
        self._last = 0
        self._pace = ReportSchedule(self._reports.interval_s)
        self._send(has_catalogue=True)
        self._agenda.at(self._agenda.now + self._reports.interval_s, self._beat, self._stream)

    def lost(self) -> None:
        """Handle a broken stream, after a crash of either side or a network fault, and reconnect."""
        if not self.is_open:
            return
        self.is_open = False
        self._due_at = -1.0
        self._outcomes().stream_lost(self._agenda.now)
        if self._hears.is_up and not self.is_cut:
            told = (self._machine.node_id, self._machine.lives, self._stream)
            self._agenda.at(self._agenda.now + self._reports.delay_s, self._tell_lost, told)
        self.connect()

    def changed(self) -> None:
        """Schedule a report, because the worker's state changed."""
        if self.is_open and self._pace.changed(self._machine.failing):
            now = self._agenda.now
            self._due_at = now + self._pace.due_in(now)
            self._agenda.at(self._due_at, self._due, self._due_at)

    def _outcomes(self) -> Outcomes:
        return self._machine.further if self._is_second else self._machine.outcomes

    def _retry(self, at: float) -> None:
        if at == self._retry_at:
            self.connect()

    def _tell_lost(self, told: tuple[str, int, int]) -> None:
        self._hears.stream_lost(*told)

    def _due(self, at: float) -> None:
        if at == self._due_at and self.is_open:
            self._send()

    def _beat(self, stream: int) -> None:
        """Send a heartbeat report if none was sent for `interval_s`."""
        if stream != self._stream or not self.is_open:
            return
        now = self._agenda.now
        due_at = self._sent_at + self._reports.interval_s
        if due_at <= now:
            self._send()
            due_at = now + self._reports.interval_s
        self._agenda.at(due_at, self._beat, stream)

    def _send(self, *, has_catalogue: bool = False) -> None:
        now, outcomes = self._agenda.now, self._outcomes()
        unsent = outcomes.unsent()
        state = self._machine.next_report(has_catalogue=has_catalogue, outcomes=unsent, follows=self._last)
        self._last = state.sequence
        outcomes.sent(len(unsent), now)
        self._pace.sent(now, state.failing)
        self._sent_at, self._due_at = now, -1.0
        if not self.is_cut:
            self._agenda.at(now + self._reports.delay_s, self._deliver, (state, self._stream))

    def _deliver(self, sent: tuple[WorkerState, int]) -> None:
        if self._hears.is_up:
            self._hears.report(sent[0], sent[1])


class SnapshotLink:
    """Passes snapshots of changed workers to a scheduler without delay: every `every_s` seconds, or before each read if that is 0.

    A scheduler that counts its own decisions already knows of each arrival. Changes that are only arrivals may therefore wait for
    `arrivals_later_s`, which halves the number of snapshots without changing the load that the scheduler sees.
    """

    def __init__(self, agenda: EventQueue, hears: ReportReceiver, *, every_s: float, arrivals_later_s: float = 0.0) -> None:
        self._agenda = agenda
        self._hears = hears
        self._every_s = every_s
        self._later_s = arrivals_later_s
        self._changed: dict[int, SimWorker] = {}
        self._arrived: dict[int, float] = {}  # worker index -> time of its first unreported arrival, oldest first
        self._machines: dict[int, SimWorker] = {}
        self._shown: dict[int, int] = {}  # worker index -> sequence number of its last report
        if every_s > 0:
            agenda.at(every_s, self._renew_again, None)

    @property
    def is_fresh(self) -> bool:
        return self._every_s <= 0

    def add(self, machine: SimWorker) -> None:
        """Send a snapshot of the worker, and track its changes from now on."""
        changed, arrived, agenda, number = self._changed, self._arrived, self._agenda, machine.number
        self._machines[number] = machine

        def note() -> None:
            changed[number] = machine

        def note_arrival() -> None:
            if number not in changed:
                arrived.setdefault(number, agenda.now)

        machine.on_change.append(note)
        machine.on_arrival.append(note_arrival if self._later_s else note)
        self.show(machine, has_catalogue=True)

    def renew(self) -> None:
        """Send snapshots of the workers that changed."""
        arrived = self._arrived
        if arrived:
            until = self._agenda.now - self._later_s
            for number in list(self._old(until)):
                self._changed[number] = self._machines[number]
        if self._changed:
            machines = list(self._changed.values())
            self._changed.clear()
            for machine in machines:
                arrived.pop(machine.number, None)
                if machine.is_up:
                    self.show(machine)

    def _old(self, until: float) -> Iterator[int]:
        for number, since in self._arrived.items():
            if since > until:
                return
            yield number

    def show(self, machine: SimWorker, *, has_catalogue: bool = False) -> None:
        outcomes = machine.outcomes
        unsent = outcomes.unsent()
        state = machine.next_report(has_catalogue=has_catalogue, outcomes=unsent, follows=self._shown.get(machine.number, 0))
        self._shown[machine.number] = state.sequence
        outcomes.sent(len(unsent), self._agenda.now)
        self._hears.report(state, machine.lives)

    def _renew_again(self, _: None) -> None:
        self.renew()
        self._agenda.at(self._agenda.now + self._every_s, self._renew_again, None)
