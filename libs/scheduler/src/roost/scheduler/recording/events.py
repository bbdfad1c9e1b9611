"""The entries of a recording (a replayable log of a scheduler): one per call to the scheduler, with its results.

Times are seconds on the scheduler's own clock. Entries are immutable, so they can be passed to the writer thread.
"""

from typing import NamedTuple

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import RoostError
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import DeciderSnapshot
from roost.scheduler.inputs import SchedulerInput


class RecordedRejection(NamedTuple):
    """A request's rejection as stored in the scheduler's replay log: the error's reason code and message."""

    reason: str
    message: str

    @classmethod
    def of(cls, error: RoostError) -> RecordedRejection:
        return cls(error.reason, str(error))


Answer = Decision | RecordedRejection
Answers = tuple[tuple[int, Answer], ...]
"""The results for queued requests, as (ticket number, result), in order."""


class RecordedEvent(NamedTuple):
    """An entry in the scheduler's replay log: one input event, such as a worker report, passed to `Decider.handle_event`."""

    event: SchedulerInput
    now: float
    answers: Answers = ()


class RecordedRequest(NamedTuple):
    """An entry in the scheduler's replay log: a request asked for a worker.

    `answer` is the routing decision or the rejection. If the request was queued instead, it is the request's serial number.
    """

    request: PlacementRequest
    now: float
    answer: Answer | int


class RecordedDryRun(NamedTuple):
    """A replay log entry for a dry-run routing decision. A dry run draws random numbers, so an exact replay must repeat it."""

    request: PlacementRequest
    now: float
    answer: Answer


class RecordedCancel(NamedTuple):
    """An entry in the scheduler's replay log: a queued request was cancelled (`Decider.cancel`)."""

    number: int
    now: float


class RecordedTimer(NamedTuple):
    """An entry in the scheduler's replay log: its timer fired, to retry or time out queued requests (`Decider.handle_timer`)."""

    now: float
    answers: Answers = ()


Event = RecordedEvent | RecordedRequest | RecordedDryRun | RecordedCancel | RecordedTimer


class Origin(NamedTuple):
    """Identifies the scheduler that wrote a replay log.

    `remember` is how many past decisions it kept in memory. Add `wall_offset_s` to a time on its clock to get wall time.
    """

    plane: str
    remember: int
    wall_offset_s: float


class RecordingHeader(NamedTuple):
    """The start of a scheduler's replay log: its configuration, state and random seed at that point."""

    config: SchedulerConfig
    origin: Origin
    seed: int
    state: DeciderSnapshot
