"""The entries of a recording: one per call to the scheduler, with its results.

Times are scheduler time in seconds. Entries are immutable, so they can be passed to the writer thread.
"""

from __future__ import annotations

from typing import NamedTuple

from roost.cluster.errors import RoostError
from roost.placement.config import SchedulerConfig
from roost.placement.decider import DeciderSnapshot
from roost.placement.decision import Decision
from roost.placement.inputs import SchedulerInput
from roost.placement.request import PlacementRequest


class RecordedRejection(NamedTuple):
    """A recorded rejection: the error's reason code and message."""

    reason: str
    message: str

    @classmethod
    def of(cls, error: RoostError) -> RecordedRejection:
        return cls(error.reason, str(error))


Answer = Decision | RecordedRejection
Answers = tuple[tuple[int, Answer], ...]
"""The results for queued requests, as (ticket number, result), in order."""


class RecordedEvent(NamedTuple):
    """A recorded call to `Decider.handle_event`."""

    event: SchedulerInput
    now: float
    answers: Answers = ()


class RecordedRequest(NamedTuple):
    """A recorded call to `Decider.schedule`. `answer` is the result, or the ticket number if the request was queued."""

    request: PlacementRequest
    now: float
    answer: Answer | int


class RecordedDryRun(NamedTuple):
    """A recorded call to `Decider.preview`. It must be replayed because it consumes random numbers."""

    request: PlacementRequest
    now: float
    answer: Answer


class RecordedCancel(NamedTuple):
    """A recorded call to `Decider.cancel` for a request that was still queued."""

    number: int
    now: float


class RecordedTimer(NamedTuple):
    """A recorded call to `Decider.handle_timer`."""

    now: float
    answers: Answers = ()


Event = RecordedEvent | RecordedRequest | RecordedDryRun | RecordedCancel | RecordedTimer


class Origin(NamedTuple):
    """A recording's source. `remember` is the scheduler's decision record capacity; `wall_offset_s` is wall time minus scheduler time."""

    plane: str
    remember: int
    wall_offset_s: float


class RecordingHeader(NamedTuple):
    """The start of a recording: the scheduler's configuration, state and random seed at that point."""

    config: SchedulerConfig
    origin: Origin
    seed: int
    state: DeciderSnapshot
