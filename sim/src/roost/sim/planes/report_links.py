"""How a simulated scheduler learns worker state: from report streams as real workers send them, or from snapshots."""

from dataclasses import dataclass
from itertools import takewhile
from typing import Protocol

from roost.cluster.rng import Rng
from roost.cluster.worker_state import WorkerState
from roost.sim.event_queue import EventQueue
from roost.sim.workers.worker import SimWorker
from roost.worker.core.outbox import Outcomes
from roost.worker.core.reporting.report_schedule import ReconnectBackoff, ReportSchedule


@dataclass(frozen=True, slots=True)
class Reports:
    """The timing of a simulated worker's state reports to its scheduler.

    A worker reports on each change, at most every 50 ms, and otherwise every `interval_s`. A report takes `delay_s` to arrive.
    """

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
    """A simulated worker's stream of state reports to one scheduler.

    A worker may report to both the central scheduler and a local fallback scheduler. `is_second` marks the stream to the fallback.
    """

    def __init__(
        self, worker: SimWorker, receiver: ReportReceiver, reports: Reports, event_queue: EventQueue, rng: Rng, *, is_second: bool = False
    ) -> None:
        self.is_open = False
        self.is_partitioned = False
        self._machine = worker
        self._receiver = receiver
        self._reports = reports
        self._event_queue = event_queue
        self._is_second = is_second
        self._backoff = ReconnectBackoff(rng)
        self._schedule = ReportSchedule(reports.interval_s)
        self._stream = 0
        self._last = 0  # sequence number of the last report on this stream
        self._sent_at = 0.0
        self._due_at = -1.0
        self._retry_at = -1.0
        worker.on_change.append(self.changed)
        worker.on_arrival.append(self.changed)

    def connect(self) -> None:
        """Open the simulated worker's report stream to its scheduler, or retry with backoff if the scheduler is unreachable."""
        if not self._machine.is_up or self.is_open:
            return
        if not self._receiver.is_up or self.is_partitioned:
            self._retry_at = self._event_queue.now + self._backoff.next_wait_s()
            self._event_queue.at(self._retry_at, self._retry, self._retry_at)
            return
        self._backoff.succeeded()
        self.is_open = True
        self._stream += 1
        self._last = 0
        self._schedule = ReportSchedule(self._reports.interval_s)
        self._send(has_catalogue=True)
        self._event_queue.at(self._event_queue.now + self._reports.interval_s, self._heartbeat, self._stream)

    def lost(self) -> None:
        """Reconnect a simulated worker to its scheduler after a crash or a network fault broke their connection."""
        if not self.is_open:
            return
        self.is_open = False
        self._due_at = -1.0
        self._outcomes().stream_lost(self._event_queue.now)
        if self._receiver.is_up and not self.is_partitioned:
            lost_stream = (self._machine.node_id, self._machine.epoch, self._stream)
            self._event_queue.at(self._event_queue.now + self._reports.delay_s, self._notify_lost, lost_stream)
        self.connect()

    def changed(self) -> None:
        """Schedule sending the simulated worker's state to its scheduler. Call this whenever that state changes."""
        if self.is_open and self._schedule.changed(self._machine.failing):
            now = self._event_queue.now
            self._due_at = now + self._schedule.due_in(now)
            self._event_queue.at(self._due_at, self._due, self._due_at)

    def _outcomes(self) -> Outcomes:
        return self._machine.second_outcomes if self._is_second else self._machine.outcomes

    def _retry(self, at: float) -> None:
        if at == self._retry_at:
            self.connect()

    def _notify_lost(self, lost_stream: tuple[str, int, int]) -> None:
        self._receiver.stream_lost(*lost_stream)

    def _due(self, at: float) -> None:
        if at == self._due_at and self.is_open:
            self._send()

    def _heartbeat(self, stream: int) -> None:
        """Send a heartbeat report if none was sent for `interval_s`."""
        if stream != self._stream or not self.is_open:
            return
        now = self._event_queue.now
        due_at = self._sent_at + self._reports.interval_s
        if due_at <= now:
            self._send()
            due_at = now + self._reports.interval_s
        self._event_queue.at(due_at, self._heartbeat, stream)

    def _send(self, *, has_catalogue: bool = False) -> None:
        now, outcomes = self._event_queue.now, self._outcomes()
        unsent = outcomes.unsent()
        state = self._machine.next_report(has_catalogue=has_catalogue, outcomes=unsent, follows=self._last)
        self._last = state.sequence
        outcomes.sent(len(unsent), now)
        self._schedule.sent(now, state.failing)
        self._sent_at, self._due_at = now, -1.0
        if not self.is_partitioned:
            self._event_queue.at(now + self._reports.delay_s, self._deliver, (state, self._stream))

    def _deliver(self, sent: tuple[WorkerState, int]) -> None:
        if self._receiver.is_up:
            self._receiver.report(sent[0], sent[1])


class SnapshotLink:
    """Copies worker state straight into a simulated scheduler, with no network delay.

    State is copied every `every_s` seconds, or on demand if that is 0.

    A scheduler already knows about the requests that it routed. So an update that only adds such requests may be delayed by
    `arrivals_later_s`, which halves the number of updates.
    """

    def __init__(self, event_queue: EventQueue, receiver: ReportReceiver, *, every_s: float, arrivals_later_s: float = 0.0) -> None:
        self._event_queue = event_queue
        self._receiver = receiver
        self._every_s = every_s
        self._later_s = arrivals_later_s
        self._changed: dict[int, SimWorker] = {}
        self._arrived: dict[int, float] = {}  # worker index -> time of its first unreported arrival, oldest first
        self._workers: dict[int, SimWorker] = {}
        self._last_sequence: dict[int, int] = {}  # worker index -> sequence number of its last report
        if every_s > 0:
            event_queue.at(every_s, self._renew_again, None)

    @property
    def is_fresh(self) -> bool:
        return self._every_s <= 0

    def add(self, worker: SimWorker) -> None:
        """Give the scheduler this simulated worker's current state, and track the worker's changes from now on."""
        changed, arrived, event_queue, number = self._changed, self._arrived, self._event_queue, worker.number
        self._workers[number] = worker

        def note() -> None:
            changed[number] = worker

        def note_arrival() -> None:
            if number not in changed:
                arrived.setdefault(number, event_queue.now)

        worker.on_change.append(note)
        worker.on_arrival.append(note_arrival if self._later_s else note)
        self.send_snapshot(worker, has_catalogue=True)

    def renew(self) -> None:
        """Give the scheduler the current state of each simulated worker that changed since the last update."""
        arrived = self._arrived
        if arrived:
            until = self._event_queue.now - self._later_s
            for number in list(takewhile(lambda each: self._arrived[each] <= until, self._arrived)):
                self._changed[number] = self._workers[number]
        if self._changed:
            workers = list(self._changed.values())
            self._changed.clear()
            for worker in workers:
                arrived.pop(worker.number, None)
                if worker.is_up:
                    self.send_snapshot(worker)

    def send_snapshot(self, worker: SimWorker, *, has_catalogue: bool = False) -> None:
        outcomes = worker.outcomes
        unsent = outcomes.unsent()
        state = worker.next_report(has_catalogue=has_catalogue, outcomes=unsent, follows=self._last_sequence.get(worker.number, 0))
        self._last_sequence[worker.number] = state.sequence
        outcomes.sent(len(unsent), self._event_queue.now)
        self._receiver.report(state, worker.epoch)

    def _renew_again(self, _: None) -> None:
        self.renew()
        self._event_queue.at(self._event_queue.now + self._every_s, self._renew_again, None)
