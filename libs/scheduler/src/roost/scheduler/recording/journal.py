"""Log a scheduler's inputs and results, so that its decisions can be replayed.

Each file starts with a snapshot of the scheduler. Snapshots omit some details, so the live scheduler also resets itself to that snapshot.
It and the replay then start from exactly the same state.
"""

from collections.abc import Callable, Iterable

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.cluster.rng import Rng
from roost.scheduler.decider import Decider
from roost.scheduler.effects import Effect, ResultEffect
from roost.scheduler.inputs import SchedulerInput
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.recording.events import (
    Answer,
    Answers,
    Event,
    Origin,
    RecordedCancel,
    RecordedDryRun,
    RecordedEvent,
    RecordedRejection,
    RecordedRequest,
    RecordedTimer,
    RecordingHeader,
)

Sink = Callable[[RecordingHeader | Event], bool]
"""Receives recording entries in order. Returns True to start a new file."""
RngFactory = Callable[[], tuple[int, Rng]]
"""Returns a new seed and a random generator seeded with it."""


class Journal:
    """Logs a scheduler's inputs and results for replay. Call the matching `record_*` method after each scheduler step.

    `wall_offset_s` is the wall clock time minus the scheduler's time.
    """

    def __init__(self, decider: Decider, sink: Sink, new_rng: RngFactory, *, plane: str, wall_offset_s: float) -> None:
        self._decider = decider
        self._sink = sink
        self._new_rng = new_rng
        self._origin = Origin(plane, 0 if decider.records is None else decider.records.capacity, wall_offset_s)
        self.start_file()

    def record_event(self, event: SchedulerInput, now: float, effects: Iterable[Effect]) -> None:
        self._put(RecordedEvent(event, now, answers_of(effects)))

    def record_request(self, request: PlacementRequest, now: float, outcome: Decision | Ticket | RoostError, elapsed_s: float = 0) -> None:  # noqa: ARG002
        self._put(RecordedRequest(request, now, outcome.number if isinstance(outcome, Ticket) else to_recorded(outcome)))

    def record_dry_run(self, request: PlacementRequest, now: float, outcome: Decision | RoostError) -> None:
        self._put(RecordedDryRun(request, now, to_recorded(outcome)))

    def record_cancel(self, ticket: Ticket, now: float) -> None:
        self._put(RecordedCancel(ticket.number, now))

    def record_timer(self, now: float, effects: Iterable[Effect]) -> None:
        self._put(RecordedTimer(now, answers_of(effects)))

    def start_file(self) -> None:
        """Start a new replay log file with a snapshot of the scheduler's state.

        The snapshot is lossy. The running scheduler is therefore reset to it, so that a later replay starts from exactly the same state.
        """
        seed, rng = self._new_rng()
        snapshot = self._decider.snapshot()
        self._decider.restore(snapshot, rng)
        self._sink(RecordingHeader(self._decider.config, self._origin, seed, snapshot))

    def _put(self, event: Event) -> None:
        if self._sink(event):
            self.start_file()


def answers_of(effects: Iterable[Effect]) -> Answers:
    """Extract from the scheduler's output the result for each queued request, as (request's serial number, decision or rejection)."""
    return tuple([(each.ticket.number, to_recorded(each.result)) for each in effects if isinstance(each, ResultEffect)])


def to_recorded(answer: Decision | RoostError) -> Answer:
    """Convert a routing decision or error to the form in which the scheduler's replay log stores it."""
    return RecordedRejection.of(answer) if isinstance(answer, RoostError) else answer
