"""What a flow is told: one value for each thing that may happen to a generation. What workers tell is in `steps`."""

from __future__ import annotations

from typing import Generic, Protocol, TypeVar

from roost.cluster.errors import RoostError
from roost.cluster.values import value
from roost.flow.errors import Failure
from roost.flow.stream_events import Accepted, Completed, Progress, Started, Token
from roost.flow.worker_failures import FailureKind


class WorkerChoice(Protocol):
    """A decision, as far as a flow looks at it."""

    @property
    def worker_id(self) -> str: ...


DecisionT = TypeVar("DecisionT", bound=WorkerChoice)


@value
class Decided(Generic[DecisionT]):
    """The decider that was asked has chosen a worker."""

    decision: DecisionT


@value
class SchedulerRejected:
    """It refused."""

    error: RoostError


@value
class Unreachable:
    """It was not reached, did not answer in time, or is stopping."""

    failure: Failure


@value
class WorkerRejected:
    """The worker that was called refused, or gave up. `setback` None: every other worker would too."""

    error: RoostError
    setback: FailureKind | None
    wish_s: float = 0.0


@value
class WorkerLost:
    """The worker was not reached, fell silent, the connection to it broke, or what it sent makes no sense."""

    why: str
    setback: FailureKind = FailureKind.LOST


FlowEvent = (
    Decided[DecisionT] | SchedulerRejected | Unreachable | WorkerRejected | WorkerLost | Accepted | Started | Progress | Token | Completed
)
