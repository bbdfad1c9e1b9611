"""The errors that Roost's servers return, grouped by who must act. `roost.infra.errors` maps them to gRPC statuses.

Domain code raises only these, and RPC handlers let them propagate.
"""

from collections.abc import Sequence
from typing import ClassVar, Final

from roost.cluster.redaction import without_secrets
from roost.cluster.size_text import format_sizes

HOW_TO_GET_A_MODEL: Final = "`roost models` lists the models, and `roost pull hf:ORG/REPO:QUANT` adds one."
MORE_MEMORY: Final = "Raise the worker's --memory (ROOST_WORKER_MEMORY), or use a smaller model"  # if the worker has named no remedy


class RoostError(Exception):
    """The base class of Roost's errors. `reason` is the machine-readable code sent in `google.rpc.ErrorInfo`."""

    reason: ClassVar[str] = "INTERNAL"

    def __init__(self, *args: object) -> None:
        """Remove the secrets of URLs from the message, which clients and logs get."""
        super().__init__(*[without_secrets(each) if isinstance(each, str) else each for each in args])

    def __reduce__(self) -> tuple[object, ...]:
        """Let it be pickled and copied, although the subclasses' arguments differ from `args`. A process pool needs that."""
        return _restored_error, (type(self), self.args), vars(self)


def _restored_error(kind: type[RoostError], args: tuple[object, ...]) -> RoostError:
    error = kind.__new__(kind)
    error.args = args
    return error


# --- authentication and authorization ---


class NotIdentified(RoostError):
    """The server requires authentication, and the caller presented no valid credentials."""

    reason = "NOT_IDENTIFIED"

    def __init__(self) -> None:
        super().__init__(
            "not authenticated: the API key or token is missing, unknown or revoked; send a valid one as a bearer token (in Python, "
            "api_key or ROOST_API_KEY; with `roost`, --token-file), or present a client certificate. An operator makes keys with "
            "`roost api-keys create NAME`"
        )


class NotAllowed(RoostError):
    """The caller is authenticated but not authorized for this operation."""

    reason = "NOT_ALLOWED"

    def __init__(self, caller: str, what: str) -> None:
        super().__init__(f"{caller} may not {what}")
        self.caller = caller
        self.what = what


# --- the caller must change the request ---


class InvalidField(RoostError):
    """A field of a request is invalid. The message names the field and the fix."""

    reason = "INVALID_FIELD"

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = without_secrets(problem)


class ChangeRefused(InvalidField):
    """A well-formed edit or restart would take a working model down. The message names the way to go on."""

    reason = "CHANGE_REFUSED"


class ContextExceeded(InvalidField):
    """The prompt does not fit the model's context. The message has both lengths where the server gives them."""

    reason = "CONTEXT_LENGTH_EXCEEDED"


class UnknownModel(RoostError):
    """The model is not in any catalogue. `nearest` lists similar names. `why` is the reason if its file was found and left out."""

    reason = "UNKNOWN_MODEL"

    def __init__(self, name: str, nearest: Sequence[str] = (), why: str = "") -> None:
        hint = f"; did you mean {', '.join(nearest)}?" if nearest else "."
        not_found = f"was not found{hint} {HOW_TO_GET_A_MODEL}"
        super().__init__(f"model {name!r} is not served: {why}" if why else f"model {name!r} {not_found}")
        self.name = name
        self.nearest = tuple(nearest)


class UnknownEntry(RoostError):
    """The cluster's configuration has no model, group, key or tenant of this name. `nearest` lists similar names."""

    reason = "UNKNOWN_ENTRY"

    def __init__(self, kind: str, name: str, nearest: Sequence[str] = ()) -> None:
        hint = f"; did you mean {', '.join(nearest)}?" if nearest else ""
        super().__init__(f"there is no {kind} named {name!r}{hint}")
        self.name = name
        self.nearest = tuple(nearest)


class EditConflict(RoostError):
    """An entry is not at the revision that the caller expected. `revision` is its current one, or 0 if it no longer exists."""

    reason = "EDIT_CONFLICT"

    def __init__(self, message: str, revision: int) -> None:
        super().__init__(message)
        self.revision = revision


class UnknownWorker(RoostError):
    """No worker has this name. `nearest` lists similar names."""

    reason = "UNKNOWN_WORKER"

    def __init__(self, name: str, nearest: Sequence[str] = ()) -> None:
        hint = f"; did you mean {', '.join(nearest)}?" if nearest else ""
        super().__init__(f"no worker named {name!r} is known{hint}")
        self.name = name
        self.nearest = tuple(nearest)


class UnknownRequest(RoostError):
    """The scheduler has no record of how it routed this request. It keeps only its last `remembered` decisions."""

    reason = "UNKNOWN_REQUEST"

    def __init__(self, request_id: str, remembered: int) -> None:
        kept = f"only its last {remembered} decisions" if remembered else "no decisions (--remember 0)"
        super().__init__(f"no decision record for request {request_id!r}; a scheduler loses them when it stops, and this one keeps {kept}")
        self.request_id = request_id
        self.remembered = remembered


class ModelTooLarge(RoostError):
    """The model exceeds the memory budget even with all other models evicted."""

    reason = "MODEL_TOO_LARGE"
    detail = ""  # older servers do not send it

    def __init__(self, name: str, size_bytes: int, budget_bytes: int, detail: str = "", remedy: str = MORE_MEMORY) -> None:
        size, budget = format_sizes(size_bytes, budget_bytes)
        need = detail or f"{size}, but the memory budget is {budget}"
        super().__init__(f"{name} needs {need}. {remedy}" if remedy else f"{name} needs {need}")
        self.detail = detail  # if a GPU or the host pool is too small; the sizes are then those of that pool
        self.name = name
        self.size_bytes = size_bytes
        self.budget_bytes = budget_bytes


class ModelInUse(RoostError):
    """The model cannot be unloaded while requests are using it."""

    reason = "MODEL_IN_USE"

    def __init__(self, name: str, requests: int) -> None:
        super().__init__(f"{name} is in use by {requests} request(s); try again when they have finished")
        self.name = name
        self.requests = requests


class StaleAttempt(RoostError):
    """A worker rejected a retried request as outdated: it has already seen the same or a higher attempt number for that request."""

    reason = "STALE_ATTEMPT"

    def __init__(self, attempt: int, last_attempt: int) -> None:
        super().__init__(f"attempt {attempt} is stale: this generation already had attempt {last_attempt}; send a higher attempt number")
        self.attempt = attempt
        self.last_attempt = last_attempt


class ReaderStalled(RoostError):
    """The client stopped reading its stream, so the worker freed its slot. The client may resume from its last token."""

    reason = "READER_STALLED"

    def __init__(self, stalled_s: float) -> None:
        super().__init__(f"the stream was not read for {stalled_s:.0f} s, so its slot was freed; resume from the last token received")
        self.stalled_s = stalled_s


class ResponseCut(RoostError):
    """A stream has filled the KV cache that its worker gave a vLLM or SGLang server, and cannot go on in a larger one."""

    reason = "RESPONSE_CUT"

    def __init__(self, name: str, why: str) -> None:
        super().__init__(f"the response has outgrown the KV cache of {name}, and {why}; send the request again, and it gets a larger cache")
        self.name = name
        self.why = why


# --- temporary lack of capacity or workers ---


class NoCapacity(RoostError):
    """A bounded queue or table is full; a retry after `retry_after_s` may succeed."""

    reason = "NO_CAPACITY"

    def __init__(self, what: str, retry_after_s: float) -> None:
        super().__init__(f"{what}; retry in {retry_after_s:.1f} s")
        self.retry_after_s = retry_after_s


class TenantLimit(RoostError):
    """A tenant has reached a rate or concurrency limit. `limit` is the setting's name in the tenants file."""

    reason = "TENANT_LIMIT"

    def __init__(self, tenant: str, most: str, limit: str, retry_after_s: float) -> None:
        name = tenant or "others"
        super().__init__(f"tenant {name} reached its limit of {most}; retry in {retry_after_s:.1f} s, or raise its {limit} setting")
        self.tenant = tenant
        self.limit = limit
        self.retry_after_s = retry_after_s


class QuotaExceeded(RoostError):
    """An API key has used its tokens for the day or month. `resets_at` is the start of the next one, in ISO 8601."""

    reason = "QUOTA_EXCEEDED"

    def __init__(self, key: str, quota: str, resets_at: str, retry_after_s: float) -> None:
        super().__init__(f"the key {key} has used its quota of {quota}; it resets at {resets_at}, or an operator can raise it")
        self.resets_at = resets_at
        self.retry_after_s = retry_after_s


class NoWorkers(RoostError):
    """No worker can take the request: none is known, or all are unresponsive, dead, draining or excluded by the request.

    `will_try` is True if a worker is only in backoff after a failure, and will be used again in `retry_after_s` seconds.
    `is_final` is True if only an operator can help, so that the client does not retry.
    """

    reason = "NO_WORKERS"

    def __init__(self, why: str, retry_after_s: float = 1.0, *, will_try: bool = False, is_final: bool = False) -> None:
        super().__init__(why)
        self.is_final = is_final
        self.retry_after_s = retry_after_s
        self.will_try = will_try


class WorkerDraining(RoostError):
    """The worker is draining and accepts no new requests. Use another worker."""

    reason = "WORKER_DRAINING"

    def __init__(self, worker_id: str) -> None:
        super().__init__(f"{worker_id} is draining and takes no new requests; request another worker from the scheduler")
        self.worker_id = worker_id


class HandedOver(RoostError):
    """The worker gave up the request in order to drain, or to free memory or slots. The client should resume it on another worker."""

    reason = "HANDED_OVER"

    def __init__(self, worker_id: str) -> None:
        super().__init__(f"{worker_id} is migrating this request; resume on another worker from the last token")
        self.worker_id = worker_id


class RequestCancelled(RoostError):
    """An operator or the key's holder has ended the request."""

    reason = "CANCELLED"

    def __init__(self) -> None:
        super().__init__("the request was cancelled by an operator, or by someone with its key")


class Preempted(RoostError):
    """The worker has stopped a background request, or has no capacity to spare for it. The client should queue it again."""

    reason = "PREEMPTED"

    def __init__(self) -> None:
        super().__init__("the worker needs its memory or slots for other requests; ask the scheduler again")


class StateGone(RoostError):
    """A request is moving between workers, but the old worker no longer has its KV cache. The new worker must repeat the prefill."""

    reason = "STATE_GONE"

    def __init__(self, worker_id: str) -> None:
        super().__init__(f"{worker_id} has no saved KV cache for this generation; recompute it from the prompt and the tokens so far")
        self.worker_id = worker_id


class DeadlineImpossible(RoostError):
    """The request is not expected to finish by its deadline: it must start within `deadline_s`, but would wait `estimate_s`.

    `run_s` is its expected run time, if known. `retry_after_s` is how long the excess wait takes to clear, from 1 to 60 s.
    """

    reason = "DEADLINE_IMPOSSIBLE"

    def __init__(self, deadline_s: float, estimate_s: float, *, run_s: float = 0.0) -> None:
        self.retry_after_s = min(60.0, max(1.0, estimate_s - deadline_s))
        if deadline_s > 0:
            why = f"the request must start within {deadline_s:.3g} s, but the expected wait is {estimate_s:.3g} s"
        else:
            why = f"the request has {max(0.0, deadline_s + run_s):.3g} s left until its deadline, but may need {run_s:.3g} s to run"
        super().__init__(f"{why}; retry in {self.retry_after_s:.1f} s, or allow more time")
        self.deadline_s = max(0.0, deadline_s)
        self.estimate_s = estimate_s


# --- a peer, file or engine failed ---


class WorkerUnreachable(RoostError):
    """A command could not reach a worker: the worker has no open stream to the scheduler, or did not respond in time."""

    reason = "WORKER_UNREACHABLE"

    def __init__(self, worker_id: str, why: str) -> None:
        super().__init__(f"{worker_id} cannot be reached: {why}")
        self.worker_id = worker_id


class WorkerSuperseded(RoostError):
    """The scheduler closed a worker's stream because a newer stream was opened under the same worker name."""

    reason = "WORKER_SUPERSEDED"

    def __init__(self, worker_id: str, epoch: int, current_epoch: int) -> None:
        super().__init__(
            f"{worker_id} has a newer stream (epoch {current_epoch}; this stream has epoch {epoch}); two workers must not share a name"
        )
        self.worker_id = worker_id
        self.epoch = epoch
        self.current_epoch = current_epoch


class NotServedHere(RoostError):
    """This process implements the gRPC service, but not the method that was called. The message says what to call instead."""

    reason = "NOT_SERVED_HERE"

    def __init__(self, what: str, fix: str) -> None:
        super().__init__(f"{what}; {fix}")
        self.fix = fix


class DatabaseUnavailable(RoostError):
    """The cluster's database, or the process's copy of it, cannot be used at present."""

    reason = "DATABASE_UNAVAILABLE"
    retry_after_s = 1.0


class ServerStopping(RoostError):
    """The process is shutting down. Try another one, or retry after it restarts."""

    reason = "SERVER_STOPPING"

    def __init__(self, what: str, retry_after_s: float = 1.0) -> None:
        super().__init__(f"{what} is stopping; try another server, or retry after it restarts")
        self.retry_after_s = retry_after_s


class NotLeading(RoostError):
    """This coordinator is not the leader. `leader` is the current leader, or empty if there is none."""

    reason = "NOT_LEADING"

    def __init__(self, leader: str) -> None:
        hint = f"the leader is {leader}" if leader else "no leader is elected yet"
        super().__init__(f"this coordinator is not the leader; {hint}")
        self.leader = leader


class StaleCoordinator(RoostError):
    """A worker rejected a command because its sender is no longer the leader: another coordinator has a higher election term."""

    reason = "STALE_COORDINATOR"

    def __init__(self, term: int, last_term: int) -> None:
        super().__init__(f"the command has term {term}, but the current leader has term {last_term}")
        self.term = term
        self.last_term = last_term


class ModelLoadFailed(RoostError):
    """The engine could not load the model: the file is missing, corrupt or in the wrong format, or the server rejected it."""

    reason = "MODEL_LOAD_FAILED"

    def __init__(self, name: str, why: str) -> None:
        super().__init__(f"{name} could not be loaded: {why}")
        self.name = name
        self.why = without_secrets(why)


class LoadWillBeRetried(NoWorkers):
    """No worker can load the model at present, so the request may be sent again after `retry_after_s` seconds."""

    reason = ModelLoadFailed.reason

    def __init__(self, name: str, why: str, retry_after_s: float = 1.0) -> None:
        super().__init__(f"{name} could not be loaded: {why}", retry_after_s, will_try=True)
        self.name = name
        self.why = without_secrets(why)


class ModelNotOffered(NoWorkers):
    """No worker offers the model, so no load was tried."""

    def __init__(self, name: str, why: str) -> None:
        super().__init__(f"no worker offers {name}: {why}")
        self.name = name
        self.why = without_secrets(why)


class EngineFailed(RoostError):
    """The engine failed while serving the request. Another worker may succeed.

    `is_model_lost` is True if the failure also unloaded the model and ended its other requests. With `has_other_replica`, the same worker
    can still serve the model.
    """

    reason = "ENGINE_FAILED"
    has_other_replica = False

    def __init__(self, name: str, why: str, *, is_model_lost: bool = False, has_other_replica: bool = False) -> None:
        super().__init__(f"the engine of {name} failed: {why}")
        self.name = name
        self.why = without_secrets(why)
        self.is_model_lost = is_model_lost
        self.has_other_replica = has_other_replica


class CommandFailed(RoostError):
    """A worker rejected a command. `code` is its google.rpc.Code, and `worker_reason` its reason code."""

    reason = "COMMAND_FAILED"

    def __init__(self, worker_id: str, code: int, worker_reason: str, message: str) -> None:
        super().__init__(f"{worker_id}: {message}")
        self.worker_id = worker_id
        self.code = code
        self.worker_reason = worker_reason


def message_of(error: BaseException) -> str:
    """Return the exception's message, or the first non-empty message among its causes, or its class name."""
    cause: BaseException | None = error
    while cause is not None:
        if text := str(cause):
            return text
        cause = cause.__cause__
    return type(error).__name__
