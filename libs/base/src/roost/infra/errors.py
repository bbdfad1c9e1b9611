"""Map `roost.cluster.errors` to gRPC statuses and back. Error details are sent as `google.rpc.Status`."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, cast

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2

from roost.cluster import errors
from roost.cluster.errors import CommandFailed, InvalidField, RoostError
from roost.cluster.overlong import is_overlong
from roost.infra.process.deployment import Deployment, deployment
from roost.v1 import scheduler_pb2

DOMAIN: Final = "roost"
DETAILS_KEY: Final = "grpc-status-details-bin"
PUSHBACK_KEY: Final = "grpc-retry-pushback-ms"  # a negative value disables gRPC's automatic retries
MAX_TEXT_BYTES: Final = 800  # the message appears up to 3 times in 8 KiB of trailers, once percent-encoded
MAX_VALUE_BYTES: Final = 256
_NAMES_SEPARATOR: Final = ", "
_HOW_TO_GET_A_MODEL_IN_COMPOSE: Final = (
    "`docker compose exec gateway roost models` lists the models. To add one, copy its GGUF file into the folder my-models."
)

Parse = Callable[[str], object]


def _names(joined: str) -> tuple[str, ...]:
    return tuple(joined.split(_NAMES_SEPARATOR)) if joined else ()


def _is_true(text: str) -> bool:
    return text == str(True)


@dataclass(frozen=True, slots=True)
class StatusMapping:
    """One error type's gRPC status, its documentation, and the attributes that are sent in ErrorInfo.metadata.

    An attribute with a class-level default is optional.
    """

    status: grpc.StatusCode
    who_acts: str
    meaning: str
    attributes: Mapping[str, Parse]


_CALLER = "the caller"
_RETRY = "the caller: retry later"
_ELSEWHERE = "the caller: request another worker from the scheduler"
_OPERATOR = "the operator"
_CODE = grpc.StatusCode

STATUS: Final[Mapping[type[RoostError], StatusMapping]] = {
    errors.NotIdentified: StatusMapping(
        _CODE.UNAUTHENTICATED, _CALLER, "The server requires authentication; the certificate or token is missing or unknown.", {}
    ),
    errors.NotAllowed: StatusMapping(
        _CODE.PERMISSION_DENIED, _CALLER, "The caller's role may not make this call. The error names both.", {"caller": str, "what": str}
    ),
    InvalidField: StatusMapping(
        _CODE.INVALID_ARGUMENT, _CALLER, "A field is out of range; BadRequest names the field.", {"field": str, "problem": str}
    ),
    errors.ChangeRefused: StatusMapping(
        _CODE.INVALID_ARGUMENT, _CALLER, "The edit or restart would take a working model down.", {"field": str, "problem": str}
    ),
    errors.ContextExceeded: StatusMapping(
        _CODE.INVALID_ARGUMENT, _CALLER, "The prompt does not fit the model's context.", {"field": str, "problem": str}
    ),
    errors.UnknownModel: StatusMapping(
        _CODE.NOT_FOUND, _CALLER, "The model is in no catalogue. Similar names are suggested.", {"name": str, "nearest": _names}
    ),
    errors.UnknownEntry: StatusMapping(
        _CODE.NOT_FOUND,
        _CALLER,
        "The cluster's configuration has no such entry. Similar names are suggested.",
        {"name": str, "nearest": _names},
    ),
    errors.EditConflict: StatusMapping(
        _CODE.ABORTED, _CALLER, "The entry exists already, or has changed since it was read. Its revision is given.", {"revision": int}
    ),
    errors.DatabaseUnavailable: StatusMapping(
        _CODE.UNAVAILABLE, _RETRY, "The database cannot be reached. A write that fails so may still have been stored.", {}
    ),
    errors.UnknownWorker: StatusMapping(
        _CODE.NOT_FOUND, _CALLER, "The worker is unknown. Similar names are suggested.", {"name": str, "nearest": _names}
    ),
    errors.UnknownRequest: StatusMapping(
        _CODE.NOT_FOUND,
        _CALLER,
        "This scheduler has no decision for the request in its history.",
        {"request_id": str, "remembered": int},
    ),
    errors.ModelTooLarge: StatusMapping(
        _CODE.FAILED_PRECONDITION,
        _OPERATOR,
        "The model is larger than the whole memory budget, or than the pool that `detail` describes. Both sizes are given.",
        {"name": str, "size_bytes": int, "budget_bytes": int, "detail": str},
    ),
    errors.ModelInUse: StatusMapping(
        _CODE.FAILED_PRECONDITION, _CALLER, "The model has active requests and cannot be unloaded.", {"name": str, "requests": int}
    ),
    errors.StaleAttempt: StatusMapping(
        _CODE.ABORTED,
        _CALLER,
        "The worker has already seen this attempt of the generation, or a later one.",
        {"attempt": int, "last_attempt": int},
    ),
    errors.ReaderStalled: StatusMapping(
        _CODE.ABORTED,
        _CALLER,
        "The client stopped reading the stream, so its slot was freed. The generation can be resumed.",
        {"stalled_s": float},
    ),
    errors.ResponseCut: StatusMapping(
        _CODE.ABORTED,
        _CALLER,
        "A stream has outgrown its server's KV cache, and cannot be continued. If it is sent again, the server grows first.",
        {"name": str, "why": str},
    ),
    errors.NoCapacity: StatusMapping(
        _CODE.RESOURCE_EXHAUSTED, _RETRY, "A bounded queue or table is full; RetryInfo gives the retry delay.", {"retry_after_s": float}
    ),
    errors.QuotaExceeded: StatusMapping(
        _CODE.RESOURCE_EXHAUSTED,
        _RETRY,
        "The caller's API key has used its tokens for the day or month. The error gives the time at which they reset.",
        {"resets_at": str, "retry_after_s": float},
    ),
    errors.TenantLimit: StatusMapping(
        _CODE.RESOURCE_EXHAUSTED,
        _RETRY,
        "The caller's tenant has reached one of its limits. The error names the limit; RetryInfo gives the retry delay.",
        {"tenant": str, "limit": str, "retry_after_s": float},
    ),
    errors.ModelNotOffered: StatusMapping(
        _CODE.UNAVAILABLE,
        _RETRY,
        "No worker offers the model; `roost models show` says why. RetryInfo gives the retry delay.",
        {"name": str, "why": str, "retry_after_s": float, "will_try": _is_true, "is_final": _is_true},
    ),
    errors.NoWorkers: StatusMapping(
        _CODE.UNAVAILABLE,
        _RETRY,
        "No worker is eligible for the request; RetryInfo gives the retry delay.",
        {"retry_after_s": float, "will_try": _is_true, "is_final": _is_true},
    ),
    errors.WorkerDraining: StatusMapping(
        _CODE.UNAVAILABLE, _ELSEWHERE, "The worker is draining and rejects new requests.", {"worker_id": str}
    ),
    errors.HandedOver: StatusMapping(
        _CODE.UNAVAILABLE,
        _ELSEWHERE,
        "The request migrates because of a drain, an eviction, or an idle worker elsewhere. It resumes from the last token.",
        {"worker_id": str},
    ),
    errors.RequestCancelled: StatusMapping(_CODE.CANCELLED, _CALLER, "The request was ended with `roost cancel` or in the console.", {}),
    errors.Preempted: StatusMapping(
        _CODE.UNAVAILABLE, _ELSEWHERE, "A background request has to give way to other work. It queues again and resumes.", {}
    ),
    errors.StateGone: StatusMapping(
        _CODE.NOT_FOUND,
        _CALLER,
        "The worker holds no KV cache for this generation: it was already fetched, or it expired.",
        {"worker_id": str},
    ),
    errors.DeadlineImpossible: StatusMapping(
        _CODE.DEADLINE_EXCEEDED,
        _RETRY,
        "The request is not expected to finish by its deadline. The expected wait is given; RetryInfo gives the retry delay.",
        {"deadline_s": float, "estimate_s": float, "retry_after_s": float},
    ),
    errors.WorkerUnreachable: StatusMapping(
        _CODE.UNAVAILABLE, _RETRY, "The worker has no command stream, or did not respond in time.", {"worker_id": str}
    ),
    errors.WorkerSuperseded: StatusMapping(
        _CODE.ABORTED,
        _OPERATOR,
        "A newer epoch or a newer stream of the same worker has replaced this stream.",
        {"worker_id": str, "epoch": int, "current_epoch": int},
    ),
    errors.NotServedHere: StatusMapping(
        _CODE.UNIMPLEMENTED, _OPERATOR, "Another process serves this call; the message names it.", {"fix": str}
    ),
    errors.ServerStopping: StatusMapping(
        _CODE.UNAVAILABLE, _RETRY, "The process is shutting down; RetryInfo gives the retry delay.", {"retry_after_s": float}
    ),
    errors.NotLeading: StatusMapping(
        _CODE.UNAVAILABLE, _ELSEWHERE, "This coordinator is not the leader. The error names the leader.", {"leader": str}
    ),
    errors.StaleCoordinator: StatusMapping(
        _CODE.FAILED_PRECONDITION,
        _OPERATOR,
        "The command comes from a coordinator that is no longer the leader.",
        {"term": int, "last_term": int},
    ),
    errors.LoadWillBeRetried: StatusMapping(
        _CODE.UNAVAILABLE,
        _RETRY,
        "The model has just failed to load wherever it fits. RetryInfo gives the retry delay.",
        {"name": str, "why": str, "retry_after_s": float, "will_try": _is_true, "is_final": _is_true},
    ),
    errors.ModelLoadFailed: StatusMapping(
        _CODE.FAILED_PRECONDITION,
        _OPERATOR,
        "The engine could not load the model: its file or server is at fault.",
        {"name": str, "why": str},
    ),
    errors.EngineFailed: StatusMapping(
        _CODE.ABORTED,
        _ELSEWHERE,
        "The engine failed while serving the request. With `has_other_replica`, the same worker can still serve the model.",
        {"name": str, "why": str, "has_other_replica": _is_true},
    ),
    CommandFailed: StatusMapping(
        _CODE.UNKNOWN,
        _CALLER,
        "A worker rejected a command. The status and `worker_reason` are the worker's own.",
        {"worker_id": str, "code": int, "worker_reason": str},
    ),
}
_INTERNAL: Final = StatusMapping(_CODE.INTERNAL, "the maintainers: please report it", "A bug; the server's log has the details.", {})
# Where several errors share a reason, the last row of STATUS is the general one. `_to_typed_error` tells the others by their metadata.
_KIND_BY_REASON: Final[Mapping[str, type[RoostError]]] = {kind.reason: kind for kind in STATUS}
_CODE_BY_NUMBER: Final[Mapping[int, grpc.StatusCode]] = {code.value[0]: code for code in grpc.StatusCode}


class RemoteError(RoostError):
    """A gRPC status that maps to no known error type. `remote_reason` is its ErrorInfo reason, or empty."""

    reason = "REMOTE_ERROR"

    def __init__(self, code: grpc.StatusCode, message: str, remote_reason: str = "", retry_after_s: float = 0.0) -> None:
        message = message.removeprefix(f"{code.name}: ")  # a gateway has passed it on
        description = f"{code.name}: {message}" if message else code.name
        if code is grpc.StatusCode.UNIMPLEMENTED:
            others = "it may be a worker, an older Roost, or a gateway or sidecar where a coordinator is needed"
            description = f"the server does not implement this call; {others} ({description})"
        super().__init__(description)
        self.code = code
        self.remote_reason = remote_reason
        self.retry_after_s = retry_after_s


# --- domain to wire -------------------------------------------------------------------------------


def mapping_for(error: RoostError) -> StatusMapping:
    """Return how the error maps to a gRPC status. An unlisted error type is a bug, and maps to INTERNAL."""
    for kind in type(error).__mro__:
        if kind in STATUS:
            return STATUS[kind]
    return _INTERNAL


def status_of(error: RoostError) -> grpc.StatusCode:
    """Return the gRPC status code for an error."""
    if isinstance(error, RemoteError):  # forwarded unchanged
        return error.code
    if isinstance(error, CommandFailed):
        code = _CODE_BY_NUMBER.get(error.code, _CODE.UNKNOWN)
        return _CODE.UNKNOWN if code is _CODE.OK else code
    return mapping_for(error).status


def retry_after_s(error: RoostError) -> float:
    """Return the seconds after which a call that failed with `error` may be retried, or 0.0 if waiting will not help."""
    seconds = getattr(error, "retry_after_s", 0.0)
    return float(seconds) if isinstance(seconds, int | float) else 0.0


def to_rpc_status(error: RoostError) -> status_pb2.Status:
    """Build a Status with ErrorInfo, plus BadRequest for an invalid field and RetryInfo if a retry may help."""
    status = status_pb2.Status(code=status_of(error).value[0], message=message_for_caller(error))
    _add_detail(status, error_details_pb2.ErrorInfo(reason=_reason(error), domain=DOMAIN, metadata=_metadata(error)))
    if isinstance(error, InvalidField):
        violation = error_details_pb2.BadRequest.FieldViolation(
            field=truncate_utf8(error.field, 128), description=truncate_utf8(error.problem, MAX_VALUE_BYTES)
        )
        _add_detail(status, error_details_pb2.BadRequest(field_violations=[violation]))
    if seconds := retry_after_s(error):
        delay = Duration()
        delay.FromNanoseconds(round(seconds * 1e9))
        _add_detail(status, error_details_pb2.RetryInfo(retry_delay=delay))
    return status


def message_for_caller(error: RoostError) -> str:
    """Return an error's message within its limit, with commands that work where this process is deployed."""
    message = str(error)
    if isinstance(error, errors.UnknownModel) and deployment() is Deployment.COMPOSE:
        message = message.replace(errors.HOW_TO_GET_A_MODEL, _HOW_TO_GET_A_MODEL_IN_COMPOSE)
    return truncate_utf8(message, MAX_TEXT_BYTES)


def _reason(error: RoostError) -> str:
    return (error.remote_reason if isinstance(error, RemoteError) else "") or error.reason


def to_trailers(status: status_pb2.Status) -> tuple[tuple[str, str | bytes], ...]:
    """Return the trailers of a failed call: the status details, and a pushback that disables gRPC's automatic retries."""
    return ((DETAILS_KEY, status.SerializeToString()), (PUSHBACK_KEY, "-1"))


def internal_status(error_id: str) -> status_pb2.Status:
    """Build the status for an unexpected exception. It reveals only the id of the log entry."""
    status = status_pb2.Status(code=_CODE.INTERNAL.value[0], message=f"internal error {error_id}; the server's log has the details")
    _add_detail(status, error_details_pb2.ErrorInfo(reason=RoostError.reason, domain=DOMAIN, metadata={"error_id": error_id}))
    return status


def to_refusal(error: RoostError) -> scheduler_pb2.Refusal:
    """Encode an error as a message on a scheduling stream, so that one request is rejected without ending the stream.

    The stream has NO_WORKERS for every error of that kind, since its clients retry by that reason. The metadata tells them apart.
    """
    return scheduler_pb2.Refusal(
        code=status_of(error).value[0],
        message=message_for_caller(error),
        reason=errors.NoWorkers.reason if isinstance(error, errors.NoWorkers) else error.reason,
        retry_after_s=retry_after_s(error),
        metadata=_metadata(error),
    )


def _metadata(error: RoostError) -> dict[str, str]:
    return {name: truncate_utf8(_format_value(getattr(error, name)), MAX_VALUE_BYTES) for name in mapping_for(error).attributes}


def _add_detail(
    status: status_pb2.Status, detail: error_details_pb2.ErrorInfo | error_details_pb2.BadRequest | error_details_pb2.RetryInfo
) -> None:
    packed = AnyMessage()
    packed.Pack(detail)
    status.details.append(packed)


def _format_value(value: object) -> str:
    return _NAMES_SEPARATOR.join(map(str, value)) if isinstance(value, tuple) else str(value)


def truncate_utf8(text: str, max_bytes: int) -> str:
    encoded = text.encode("utf-8", "replace")
    return encoded.decode() if len(encoded) <= max_bytes else encoded[: max_bytes - 3].decode("utf-8", "ignore") + "…"


# --- wire to domain -------------------------------------------------------------------------------


def from_rpc_error(error: grpc.aio.AioRpcError | grpc.RpcError) -> RoostError:
    """Rebuild the error that the server raised, or return RemoteError if its type is unknown."""
    trailers = cast("Iterable[tuple[str, str | bytes]]", error.trailing_metadata() or ())
    serialized = next((value for key, value in trailers if key == DETAILS_KEY), None)
    message = error.details() or ""
    if not isinstance(serialized, bytes):
        return RemoteError(error.code(), message)
    try:
        return _from_status(error.code(), status_pb2.Status.FromString(serialized))
    except DecodeError:  # not a Roost server
        return RemoteError(error.code(), message)


def from_refusal(refusal: scheduler_pb2.Refusal) -> RoostError:
    """Rebuild the error in a scheduling stream's rejection, or return RemoteError if its type is unknown."""
    remote = RemoteError(_CODE_BY_NUMBER.get(refusal.code, _CODE.UNKNOWN), refusal.message, refusal.reason, refusal.retry_after_s)
    return _to_typed_error(remote, refusal.message, refusal.metadata)


def _from_status(code: grpc.StatusCode, status: status_pb2.Status) -> RoostError:
    info, retry = error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo()
    for detail in status.details:
        detail.Unpack(info)
        detail.Unpack(retry)
    remote = RemoteError(code, status.message, info.reason, retry.retry_delay.ToTimedelta().total_seconds())
    return _to_typed_error(remote, status.message, info.metadata) if info.domain == DOMAIN else remote


def _to_typed_error(remote: RemoteError, message: str, metadata: Mapping[str, str]) -> RoostError:
    """Convert a server's gRPC error to the matching Roost exception. Return `remote` if the type is unknown or details are missing."""
    kind = _KIND_BY_REASON.get(remote.remote_reason)
    if kind is None:
        return remote
    if kind in (errors.ModelLoadFailed, errors.NoWorkers) and {"will_try", "why"} <= metadata.keys():
        kind = errors.LoadWillBeRetried if _is_true(metadata["will_try"]) else errors.ModelNotOffered
    try:
        attributes = {name: parse(metadata[name]) for name, parse in STATUS[kind].attributes.items() if name in metadata}
    except ValueError:  # unparsable number, probably from another version
        return remote
    if kind is InvalidField and is_overlong(metadata.get("field", ""), metadata.get("problem", "")):
        kind = errors.ContextExceeded
    is_complete = all(name in attributes or hasattr(kind, name) for name in STATUS[kind].attributes)
    return _rebuild(kind, message, attributes) if is_complete else remote


def _rebuild(kind: type[RoostError], message: str, attributes: Mapping[str, object]) -> RoostError:
    """Recreate a server's error on the client. Skip the constructor, which would format the finished `message` again."""
    error = kind.__new__(kind, message)
    for name, value in attributes.items():
        setattr(error, name, value)
    return error


# --- documentation --------------------------------------------------------------------------------


def status_table() -> str:
    """Render a Markdown table of all errors for the docs: reason code, gRPC status, who must fix the problem, and meaning."""
    rows = [f"| `{kind.reason}` | `{mapping.status.name}` | {mapping.who_acts} | {mapping.meaning} |" for kind, mapping in STATUS.items()]
    rows.append(f"| `{RoostError.reason}` | `{_INTERNAL.status.name}` | {_INTERNAL.who_acts} | {_INTERNAL.meaning} |")
    return "\n".join(["| Reason | Status | Who acts | Meaning |", "| --- | --- | --- | --- |", *rows])
