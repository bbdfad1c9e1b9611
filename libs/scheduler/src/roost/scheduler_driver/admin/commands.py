"""The commands that a scheduler can send to a worker, and their results. `codec` has the wire format."""

from dataclasses import dataclass, field

from roost.cluster.memory.victims import NO_PREFERRED_VICTIMS, Victims
from roost.cluster.replica import ModelOrReplica


@dataclass(frozen=True, slots=True)
class LoadModel:
    """Load a model. A pinned model is never evicted. `operator` is who asked, or empty if the scheduler decided it."""

    model: ModelOrReplica
    is_pinned: bool = False
    victims: Victims = NO_PREFERRED_VICTIMS
    operator: str = field(default="", compare=False)
    stands_in_for: str = ""  # as in LoadModelCommand
    kind = "load_model"


@dataclass(frozen=True, slots=True)
class UnloadModel:
    """Unload a model. If the model is in use, the command is rejected unless one of these options is set.

    `when_free`: wait until the model is idle. `migrates`: move resumable requests to other workers; the others finish here.
    """

    model: ModelOrReplica
    when_free: bool = False
    migrates: bool = False
    operator: str = field(default="", compare=False)
    kind = "unload_model"


@dataclass(frozen=True, slots=True)
class RerouteRequests:
    """A command to a worker: give up at most `requests` of a model's queued requests, so that other workers can run them."""

    model: ModelOrReplica
    requests: int
    kind = "hand_on"


@dataclass(frozen=True, slots=True)
class ReadModelAhead:
    """Read a model's weights and saved conversations into the page cache."""

    model: str
    kind = "read_ahead"


@dataclass(frozen=True, slots=True)
class UnpinModel:
    """Let a pinned model be evicted again."""

    model: str
    kind = "unpin_model"


@dataclass(frozen=True, slots=True)
class Drain:
    """Stop accepting new requests, or accept them again if `is_resume` is set.

    Requests still running after `grace_s` migrate to other workers; None lets them all finish. `restarts`: restart the worker process after
    the drain.
    """

    is_resume: bool = False
    grace_s: float | None = None
    restarts: bool = False
    kind = "drain"


@dataclass(frozen=True, slots=True)
class Cancel:
    """Cancel a command that is still in progress."""

    command_id: str
    kind = "cancel"


Action = LoadModel | UnloadModel | RerouteRequests | ReadModelAhead | UnpinModel | Drain | Cancel


@dataclass(frozen=True, slots=True)
class Command:
    """A scheduler's command to a worker. `command_id` is unique per sender process. `term` is the sender's leader election term, or 0."""

    command_id: str
    action: Action
    term: int = 0


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a command. `code` is a google.rpc.Code, 0 for success. `reason` is the worker's machine-readable error reason.

    `unfinished` is the number of requests left after a drain, or None if the worker did not report it.
    """

    command_id: str
    code: int = 0
    message: str = ""
    reason: str = ""
    elapsed_s: float = 0.0
    unfinished: int | None = None
