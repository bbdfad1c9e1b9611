"""The IO actions that `Flow`, the client's state machine, asks its caller to run. Each result is passed back as an event."""

from roost.cluster.errors import RoostError
from roost.cluster.values import value
from roost.flow.attempt import Transcript
from roost.flow.events import WorkerChoice
from roost.flow.stream_events import Accepted, Completed, Progress, Resumed
from roost.relay.routes import HttpChunk


@value
class CallScheduler[TargetT]:
    """An action for the client: call the scheduler `target` to get a worker that is not in `excluded`.

    `deadline_s` is the time within which the generation must start (0.0: no limit). `may_wait` lets the request queue in the scheduler.
    """

    target: TargetT
    excluded: frozenset[str]
    may_wait: bool
    deadline_s: float
    model: str = ""  # for a group's request that has output, the model that must finish it
    failed_models: tuple[str, ...] = ()  # for any other, the models that have failed it
    has_output: bool = False
    prompt_tokens: int = 0  # the longest context that the request has exceeded


@value
class CallWorker[DecisionT: WorkerChoice]:
    """An action for the client: send the request to the chosen worker."""

    decision: DecisionT
    attempt: int  # counts from 1
    previous: str  # describes the previous failure, if any
    waited_s: float  # time since the generation was requested
    timeout_s: float
    resumes: Transcript | None = None  # None before the first output
    time_left_s: float = 0.0  # the worker may reject a request that cannot finish in this time; 0.0 for no limit


@value
class Emit:
    """An action for the client: deliver an event or a part of the response to the code that requested the generation."""

    step: Accepted | Progress | Resumed | HttpChunk | Completed
    held: HttpChunk | None = None  # to deliver before a Completed: the events of a stream that had no token


@value
class Continue:
    """An action for the client: keep reading from the current scheduler or worker call, as there is nothing to deliver yet."""


@value
class Pause:
    """An action: wait `wait_s` seconds before retrying. `cause` is the scheduling error, or None if a worker failed."""

    wait_s: float
    cause: RoostError | None


@value
class Fail:
    """An action for the client: end the generation and raise `error` to the code that requested it."""

    error: RoostError


type Effect[TargetT, DecisionT: WorkerChoice] = CallScheduler[TargetT] | CallWorker[DecisionT] | Emit | Continue | Pause | Fail
