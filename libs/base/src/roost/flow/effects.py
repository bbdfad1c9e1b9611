"""What a flow wants done. Whoever drives it carries each out and tells it what came of it."""

from __future__ import annotations

from typing import Generic, TypeVar

from roost.cluster.errors import RoostError
from roost.cluster.values import value
from roost.flow.events import DecisionT
from roost.flow.stream_events import Accepted, Completed, Progress, Resumed, Token
from roost.flow.transcript import ResumeState

TargetT = TypeVar("TargetT")


@value
class CallScheduler(Generic[TargetT]):
    """Ask this decider for a worker that is none of `excluded`. How long it has to answer is the flow's own timer.

    `deadline_s`: seconds in which the generation must have begun, 0.0 for no bound. `may_wait`: it may wait there for a worker.
    """

    target: TargetT
    excluded: frozenset[str]
    may_wait: bool
    deadline_s: float


@value
class CallWorker(Generic[DecisionT]):
    """Send the request to the worker that was chosen, which has `answer_s` to say that it has it. `attempt` counts from 1.

    `previous` says what went wrong before, "" on the first; `waited_s` is since the generation was asked for. `told`: what it goes on from,
    None where it begins; `seed`: the one that holds, None as long as no worker chose one.
    """

    decision: DecisionT
    attempt: int
    previous: str
    waited_s: float
    answer_s: float
    timeout_s: float
    seed: int | None = None
    told: ResumeState | None = None


@value
class Emit:
    """Hand it on to the caller."""

    step: Accepted | Progress | Resumed | Token | Completed


@value
class Continue:
    """Nothing new: what is being done goes on."""


@value
class Pause:
    """Nothing is to be done for `wait_s`. `cause`: what the deciders said or that none answered; None: a worker did not do it."""

    wait_s: float
    cause: RoostError | None


@value
class Fail:
    """The generation is over: the caller gets `error`."""

    error: RoostError


Effect = CallScheduler[TargetT] | CallWorker[DecisionT] | Emit | Continue | Pause | Fail
