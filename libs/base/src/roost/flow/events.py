"""The inputs of `Flow`, the client's state machine for one generation. Events from a worker's stream are in `stream_events`."""

from typing import Protocol

from roost.cluster.errors import RoostError
from roost.cluster.values import value
from roost.flow.errors import Failure
from roost.flow.stream_events import Accepted, Completed, Progress, Started
from roost.flow.worker_failures import FailureKind
from roost.relay.routes import HttpChunk


class WorkerChoice(Protocol):
    """The part of a scheduling decision that the client's retry logic needs: the chosen worker's name and, for a group, the model."""

    @property
    def worker_id(self) -> str: ...

    @property
    def model(self) -> str: ...

    @property
    def has_fallback(self) -> bool: ...

    @property
    def short_context_tokens(self) -> int: ...


@value
class Decided[DecisionT: WorkerChoice]:
    """The scheduler chose a worker."""

    decision: DecisionT


@value
class SchedulerRejected:
    """The scheduler rejected the request."""

    error: RoostError


@value
class Unreachable:
    """The scheduler was unreachable, timed out, or is shutting down."""

    failure: Failure


@value
class WorkerRejected:
    """The worker rejected or aborted the request. `kind` classifies the failure; None means that a retry elsewhere would not help."""

    error: RoostError
    kind: FailureKind | None
    retry_after_s: float = 0.0


@value
class WorkerLost:
    """The worker was unreachable, stopped responding, lost its connection, or violated the protocol."""

    why: str
    kind: FailureKind = FailureKind.LOST


type FlowEvent[DecisionT: WorkerChoice] = (
    Decided[DecisionT]
    | SchedulerRejected
    | Unreachable
    | WorkerRejected
    | WorkerLost
    | Accepted
    | Started
    | Progress
    | HttpChunk
    | Completed
)
