"""The transition table of `Flow`: (state, trigger) -> (next state, action). The docs' state diagram is generated from it.

The flow raises 3 triggers itself: `ALL_TRIED` (no scheduler responded), `RECALLED` (likewise, but a worker is remembered) and `GAVE_UP` (no
retry is possible or wanted). Any failure after the first token reaches the caller as GenerationInterrupted.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple


class FlowState(StrEnum):
    """The state of a generation on the client."""

    ASKING = "ASKING"
    WAITING = "WAITING"
    CALLING = "CALLING"
    ACCEPTED = "ACCEPTED"
    STREAMING = "STREAMING"
    RESUMING = "RESUMING"
    DONE = "DONE"
    FAILED = "FAILED"


MEANINGS: Final[Mapping[FlowState, str]] = {
    FlowState.ASKING: "waiting for a scheduler to choose a worker",
    FlowState.WAITING: "backing off before the next scheduler call",
    FlowState.CALLING: "waiting for the worker to accept the request",
    FlowState.ACCEPTED: "accepted by the worker, no token yet",
    FlowState.STREAMING: "receiving tokens",
    FlowState.RESUMING: "worker lost mid-stream, backing off before failover",
    FlowState.DONE: "completed",
    FlowState.FAILED: "the caller received an error",
}


class Trigger(StrEnum):
    """The kinds of event that cause a transition. The values are labels for the generated docs."""

    DECIDED = "worker chosen"
    REFUSED = "retryable rejection"
    DENIED = "final rejection"
    UNREACHABLE = "scheduler unreachable"
    ALL_TRIED = "all schedulers tried"
    RECALLED = "all schedulers tried, fallback worker known"
    PAUSE_OVER = "backoff over"
    GAVE_UP = "no time or attempt left"
    ACCEPTED = "accepted"
    TOKEN = "token"  # noqa: S105  # not a secret
    STARTED = "started"
    PROGRESS = "progress"
    COMPLETED = "completed"
    DECLINED = "worker rejected the request"
    LOST = "worker lost"
    DEADLINE = "deadline"


class FlowAction(StrEnum):
    """The action of a transition. Member `X` runs the method `Flow._x`; the values are labels for the generated docs."""

    ASK = "call the first scheduler"
    ASK_NEXT = "call the next scheduler"
    PAUSE = "back off"
    PAUSE_UNREACHED = "back off, then retry from the first scheduler"
    LEAVE_OUT = "exclude the worker and back off"
    CALL = "call the worker"
    EMIT = "deliver to the caller"
    BEGIN = "record the fingerprint and report a resume"
    RESUME = "exclude the worker and back off, if the stream can resume"
    FAIL = "fail: the rejection"
    TIME_OUT = "fail: timed out"
    GIVE_UP = "fail: the last error"
    INTERRUPT = "fail: interrupted"


class Transition(NamedTuple):
    """The next state, and the action to run on entering it."""

    to: FlowState
    act: FlowAction


_S, _H, _A = FlowState, Trigger, FlowAction

TABLE: Final[Mapping[tuple[FlowState, Trigger], Transition]] = {
    (_S.ASKING, _H.DECIDED): Transition(_S.CALLING, _A.CALL),
    (_S.ASKING, _H.PROGRESS): Transition(_S.ASKING, _A.EMIT),
    (_S.ASKING, _H.REFUSED): Transition(_S.WAITING, _A.PAUSE),
    (_S.ASKING, _H.DENIED): Transition(_S.FAILED, _A.FAIL),
    (_S.ASKING, _H.UNREACHABLE): Transition(_S.ASKING, _A.ASK_NEXT),
    (_S.ASKING, _H.ALL_TRIED): Transition(_S.WAITING, _A.PAUSE_UNREACHED),
    (_S.ASKING, _H.RECALLED): Transition(_S.CALLING, _A.CALL),
    (_S.ASKING, _H.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT),
    (_S.WAITING, _H.PAUSE_OVER): Transition(_S.ASKING, _A.ASK),
    (_S.WAITING, _H.GAVE_UP): Transition(_S.FAILED, _A.GIVE_UP),
    (_S.CALLING, _H.ACCEPTED): Transition(_S.ACCEPTED, _A.EMIT),
    (_S.CALLING, _H.STARTED): Transition(_S.CALLING, _A.BEGIN),
    (_S.CALLING, _H.PROGRESS): Transition(_S.CALLING, _A.EMIT),
    (_S.CALLING, _H.TOKEN): Transition(_S.STREAMING, _A.EMIT),
    (_S.CALLING, _H.COMPLETED): Transition(_S.DONE, _A.EMIT),
    (_S.CALLING, _H.DECLINED): Transition(_S.WAITING, _A.LEAVE_OUT),
    (_S.CALLING, _H.LOST): Transition(_S.WAITING, _A.LEAVE_OUT),
    (_S.CALLING, _H.DENIED): Transition(_S.FAILED, _A.FAIL),
    (_S.CALLING, _H.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT),
    (_S.ACCEPTED, _H.STARTED): Transition(_S.ACCEPTED, _A.BEGIN),
    (_S.ACCEPTED, _H.PROGRESS): Transition(_S.ACCEPTED, _A.EMIT),
    (_S.ACCEPTED, _H.TOKEN): Transition(_S.STREAMING, _A.EMIT),
    (_S.ACCEPTED, _H.COMPLETED): Transition(_S.DONE, _A.EMIT),
    (_S.ACCEPTED, _H.DECLINED): Transition(_S.WAITING, _A.LEAVE_OUT),
    (_S.ACCEPTED, _H.LOST): Transition(_S.WAITING, _A.LEAVE_OUT),
    (_S.ACCEPTED, _H.DENIED): Transition(_S.FAILED, _A.FAIL),
    (_S.ACCEPTED, _H.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT),
    (_S.STREAMING, _H.STARTED): Transition(_S.STREAMING, _A.BEGIN),
    (_S.STREAMING, _H.PROGRESS): Transition(_S.STREAMING, _A.EMIT),
    (_S.STREAMING, _H.TOKEN): Transition(_S.STREAMING, _A.EMIT),
    (_S.STREAMING, _H.COMPLETED): Transition(_S.DONE, _A.EMIT),
    (_S.STREAMING, _H.DECLINED): Transition(_S.RESUMING, _A.RESUME),
    (_S.STREAMING, _H.LOST): Transition(_S.RESUMING, _A.RESUME),
    (_S.STREAMING, _H.DENIED): Transition(_S.FAILED, _A.FAIL),
    (_S.STREAMING, _H.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT),
    (_S.RESUMING, _H.PAUSE_OVER): Transition(_S.ASKING, _A.ASK),
    (_S.RESUMING, _H.GAVE_UP): Transition(_S.FAILED, _A.INTERRUPT),
}


class InvalidTransition(Exception):
    """An event arrived that is impossible in the flow's current state. This indicates a bug in Roost."""

    def __init__(self, state: FlowState, happening: Trigger) -> None:
        super().__init__(f"no transition from state {state.value} on event {happening.value!r}")
        self.state = state
        self.happening = happening


def transition_of(state: FlowState, happening: Trigger) -> Transition:
    """Look up the transition for a state and trigger. Raises InvalidTransition."""
    row = TABLE.get((state, happening))
    if row is None:
        raise InvalidTransition(state, happening)
    return row


def diagram() -> str:
    """Render the table as a Mermaid state diagram. Triggers with the same states and action share an arrow."""
    arrows: dict[tuple[FlowState, FlowState, FlowAction], list[str]] = {}
    for (state, happening), row in TABLE.items():
        arrows.setdefault((state, row.to, row.act), []).append(happening.value)
    lines = ["stateDiagram-v2", *(f"    {state.value}: {state.value}<br/>{meaning}" for state, meaning in MEANINGS.items())]
    lines.append(f"    [*] --> {FlowState.ASKING.value}: {FlowAction.ASK.value}")
    for (state, to, act), happenings in arrows.items():
        lines.append(f"    {state.value} --> {to.value}: {' | '.join(happenings)} / {act.value.replace(':', ',')}")
    lines += [f"    {state.value} --> [*]" for state in (FlowState.DONE, FlowState.FAILED)]
    return "\n".join(["```mermaid", *lines, "```"])


def rows_table() -> str:
    """Render the transition table as Markdown."""
    rows = [f"| `{state.value}` | {happening.value} | `{row.to.value}` | {row.act.value} |" for (state, happening), row in TABLE.items()]
    return "\n".join(["| State | Event | Next state | Action |", "| --- | --- | --- | --- |", *rows])
