"""The transition table of the client's retry state machine (`Flow`): (state, trigger) -> (next state, action). Also feeds the docs.

The flow raises 3 triggers itself: `ALL_TRIED` (no scheduler responded), `RECALLED` (likewise, but a worker that served the model
before can be called) and `GAVE_UP` (no retry is possible or wanted).
Any failure after the first token reaches the caller as GenerationInterrupted.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple


class FlowState(StrEnum):
    """The states of the client's retry state machine, which takes one request from choosing a worker to its last token."""

    ASKING = "ASKING"
    WAITING = "WAITING"
    CALLING = "CALLING"
    ACCEPTED = "ACCEPTED"
    STREAMING = "STREAMING"
    RESUMING = "RESUMING"
    DONE = "DONE"
    FAILED = "FAILED"


STATE_DESCRIPTIONS: Final[Mapping[FlowState, str]] = {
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
    """The kinds of event that drive the client's retry state machine. The values are labels for the generated docs."""

    DECIDED = "worker chosen"
    RETRYABLE_REJECTION = "retryable rejection"
    FINAL_REJECTION = "final rejection"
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
    WORKER_REJECTED = "worker rejected the request"
    LOST = "worker lost"
    DEADLINE = "deadline"


class FlowAction(StrEnum):
    """What the client's retry state machine does on a transition. `PAUSE` runs `Flow._pause`, and so on. Values are labels for the docs."""

    REQUEST_WORKER = "call the first scheduler"
    TRY_NEXT_SCHEDULER = "call the next scheduler"
    PAUSE = "back off"
    PAUSE_UNREACHED = "back off, then retry from the first scheduler"
    EXCLUDE_WORKER = "exclude the worker and back off"
    CALL = "call the worker"
    EMIT = "deliver to the caller"
    RECORD_START = "record the fingerprint and report a resume"
    RESUME = "exclude the worker and back off, if the stream can resume"
    FAIL = "fail: the rejection"
    TIME_OUT = "fail: timed out"
    TIME_OUT_QUEUED = "fail: timed out, or waited too long"
    GIVE_UP = "fail: the last error"
    INTERRUPT = "fail: interrupted"


class Transition(NamedTuple):
    """The next state of the client's retry state machine, and the action to run on entering it."""

    to: FlowState
    action: FlowAction


_S, _T, _A = FlowState, Trigger, FlowAction

TABLE: Final[Mapping[tuple[FlowState, Trigger], Transition]] = {
    (_S.ASKING, _T.DECIDED): Transition(_S.CALLING, _A.CALL),
    (_S.ASKING, _T.PROGRESS): Transition(_S.ASKING, _A.EMIT),
    (_S.ASKING, _T.RETRYABLE_REJECTION): Transition(_S.WAITING, _A.PAUSE),
    (_S.ASKING, _T.FINAL_REJECTION): Transition(_S.FAILED, _A.FAIL),
    (_S.ASKING, _T.UNREACHABLE): Transition(_S.ASKING, _A.TRY_NEXT_SCHEDULER),
    (_S.ASKING, _T.ALL_TRIED): Transition(_S.WAITING, _A.PAUSE_UNREACHED),
    (_S.ASKING, _T.RECALLED): Transition(_S.CALLING, _A.CALL),
    (_S.ASKING, _T.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT_QUEUED),
    (_S.WAITING, _T.PAUSE_OVER): Transition(_S.ASKING, _A.REQUEST_WORKER),
    (_S.WAITING, _T.GAVE_UP): Transition(_S.FAILED, _A.GIVE_UP),
    (_S.CALLING, _T.ACCEPTED): Transition(_S.ACCEPTED, _A.EMIT),
    (_S.CALLING, _T.STARTED): Transition(_S.CALLING, _A.RECORD_START),
    (_S.CALLING, _T.PROGRESS): Transition(_S.CALLING, _A.EMIT),
    (_S.CALLING, _T.TOKEN): Transition(_S.STREAMING, _A.EMIT),
    (_S.CALLING, _T.COMPLETED): Transition(_S.DONE, _A.EMIT),
    (_S.CALLING, _T.WORKER_REJECTED): Transition(_S.WAITING, _A.EXCLUDE_WORKER),
    (_S.CALLING, _T.LOST): Transition(_S.WAITING, _A.EXCLUDE_WORKER),
    (_S.CALLING, _T.FINAL_REJECTION): Transition(_S.FAILED, _A.FAIL),
    (_S.CALLING, _T.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT),
    (_S.ACCEPTED, _T.STARTED): Transition(_S.ACCEPTED, _A.RECORD_START),
    (_S.ACCEPTED, _T.PROGRESS): Transition(_S.ACCEPTED, _A.EMIT),
    (_S.ACCEPTED, _T.TOKEN): Transition(_S.STREAMING, _A.EMIT),
    (_S.ACCEPTED, _T.COMPLETED): Transition(_S.DONE, _A.EMIT),
    (_S.ACCEPTED, _T.WORKER_REJECTED): Transition(_S.WAITING, _A.EXCLUDE_WORKER),
    (_S.ACCEPTED, _T.LOST): Transition(_S.WAITING, _A.EXCLUDE_WORKER),
    (_S.ACCEPTED, _T.FINAL_REJECTION): Transition(_S.FAILED, _A.FAIL),
    (_S.ACCEPTED, _T.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT),
    (_S.STREAMING, _T.STARTED): Transition(_S.STREAMING, _A.RECORD_START),
    (_S.STREAMING, _T.PROGRESS): Transition(_S.STREAMING, _A.EMIT),
    (_S.STREAMING, _T.TOKEN): Transition(_S.STREAMING, _A.EMIT),
    (_S.STREAMING, _T.COMPLETED): Transition(_S.DONE, _A.EMIT),
    (_S.STREAMING, _T.WORKER_REJECTED): Transition(_S.RESUMING, _A.RESUME),
    (_S.STREAMING, _T.LOST): Transition(_S.RESUMING, _A.RESUME),
    (_S.STREAMING, _T.FINAL_REJECTION): Transition(_S.FAILED, _A.FAIL),
    (_S.STREAMING, _T.DEADLINE): Transition(_S.FAILED, _A.TIME_OUT),
    (_S.RESUMING, _T.PAUSE_OVER): Transition(_S.ASKING, _A.REQUEST_WORKER),
    (_S.RESUMING, _T.GAVE_UP): Transition(_S.FAILED, _A.INTERRUPT),
}


class InvalidTransition(Exception):
    """An event arrived that is impossible in the generation's current state. This indicates a bug in Roost."""

    def __init__(self, state: FlowState, trigger: Trigger) -> None:
        super().__init__(f"no transition from state {state.value} on event {trigger.value!r}")
        self.state = state
        self.trigger = trigger


def transition_of(state: FlowState, trigger: Trigger) -> Transition:
    """Look up the transition for a state and trigger. Raises InvalidTransition."""
    step = TABLE.get((state, trigger))
    if step is None:
        raise InvalidTransition(state, trigger)
    return step


def diagram() -> str:
    """Render the client's retry state machine as a Mermaid diagram. Triggers with the same states and action share an arrow."""
    arrows: dict[tuple[FlowState, FlowState, FlowAction], list[str]] = {}
    for (state, trigger), step in TABLE.items():
        arrows.setdefault((state, step.to, step.action), []).append(trigger.value)
    lines = ["stateDiagram-v2", *(f"    {state.value}: {state.value}<br/>{meaning}" for state, meaning in STATE_DESCRIPTIONS.items())]
    lines.append(f"    [*] --> {FlowState.ASKING.value}: {FlowAction.REQUEST_WORKER.value}")
    for (state, to, action), triggers in arrows.items():
        lines.append(f"    {state.value} --> {to.value}: {' | '.join(triggers)} / {action.value.replace(':', ',')}")
    lines += [f"    {state.value} --> [*]" for state in (FlowState.DONE, FlowState.FAILED)]
    return "\n".join(["```mermaid", *lines, "```"])


def markdown_table() -> str:
    """Render the transition table as Markdown."""
    rows = [f"| `{state.value}` | {trigger.value} | `{step.to.value}` | {step.action.value} |" for (state, trigger), step in TABLE.items()]
    return "\n".join(["| State | Event | Next state | Action |", "| --- | --- | --- | --- |", *rows])
