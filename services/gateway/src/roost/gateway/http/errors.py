"""HTTP errors: the status and code of each Roost error, and the format in which each protocol's clients expect it."""

import json
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import grpc

from roost.client import CallTimedOut, ClusterUnreachable, GenerationInterrupted, NoWorkerTookIt
from roost.cluster.errors import (
    ContextExceeded,
    EditConflict,
    EngineFailed,
    InvalidField,
    ModelInUse,
    ModelLoadFailed,
    ModelTooLarge,
    NotIdentified,
    QuotaExceeded,
    RequestCancelled,
    RoostError,
    UnknownModel,
)
from roost.cluster.names import MAX_MODEL_NAME
from roost.infra.errors import MAX_TEXT_BYTES, RemoteError, message_for_caller, retry_after_s, status_of, truncate_utf8
from roost.relay.routes import MISSING_ROUTE_STATUSES
from roost.relay.sse import write_event

CONTEXT_EXCEEDED: Final = "context_length_exceeded"
_INVALID: Final = "invalid_request_error"
_SERVER: Final = "server_error"
_BUSY: Final = "rate_limit_error"
_NO_QUOTA: Final = "insufficient_quota"
# These errors are mapped by class, and all others by their gRPC status.
_BY_KIND: Final[Mapping[type[RoostError], tuple[int, str]]] = {
    CallTimedOut: (504, _SERVER),
    ClusterUnreachable: (503, _SERVER),
    GenerationInterrupted: (502, _SERVER),
    NoWorkerTookIt: (503, _SERVER),
    EditConflict: (409, _INVALID),
    ModelInUse: (409, _INVALID),
    ModelLoadFailed: (500, _SERVER),
    ModelTooLarge: (500, _SERVER),
    QuotaExceeded: (429, _NO_QUOTA),
    RequestCancelled: (499, _INVALID),  # SDKs would retry 409 and 5xx
}
_BY_STATUS: Final[Mapping[grpc.StatusCode, tuple[int, str]]] = {
    grpc.StatusCode.INVALID_ARGUMENT: (400, _INVALID),
    grpc.StatusCode.UNAUTHENTICATED: (401, _INVALID),
    grpc.StatusCode.PERMISSION_DENIED: (403, _INVALID),
    grpc.StatusCode.NOT_FOUND: (404, _INVALID),
    grpc.StatusCode.RESOURCE_EXHAUSTED: (429, _BUSY),
    grpc.StatusCode.UNAVAILABLE: (503, _SERVER),
    grpc.StatusCode.DEADLINE_EXCEEDED: (504, _SERVER),
    grpc.StatusCode.ABORTED: (502, _SERVER),
    grpc.StatusCode.UNIMPLEMENTED: (501, _INVALID),
}
_CODES: Final[Mapping[type[RoostError], str]] = {
    NotIdentified: "invalid_api_key",
    UnknownModel: "model_not_found",
    InvalidField: "invalid_value",
    ContextExceeded: CONTEXT_EXCEEDED,
    QuotaExceeded: _NO_QUOTA,
}
_TOO_LONG: Final = "context"  # occurs in the message of every built-in engine for a prompt that does not fit
_NO_SUCH_MODEL: Final = re.compile(r"model.{0,300}(not found|does not exist)", re.IGNORECASE)
_RETRIED: Final = frozenset({429, 502, 503, 504})
_ANTHROPIC_TYPES: Final = {
    400: _INVALID, 401: "authentication_error", 403: "permission_error", 404: "not_found_error", 405: _INVALID, 413: "request_too_large",
    429: _BUSY, 503: "overloaded_error", 504: "timeout_error",
}  # fmt: skip


class ApiError(Exception):
    """An error for an HTTP client. `kind` and `code` are OpenAI's `type` and `code`. `retry_s` is 0.0 if no delay is known."""

    def __init__(self, status: int, kind: str, code: str, message: str, param: str | None = None, retry_s: float = 0.0) -> None:
        super().__init__(message)
        self.status = status
        self.kind = kind
        self.code = code
        self.message = message
        self.param = param
        self.retry_s = retry_s

    def body(self) -> bytes:
        """Return the error in OpenAI's format."""
        return json.dumps({"error": {"message": self.message, "type": self.kind, "param": self.param, "code": self.code}}).encode()

    def headers(self) -> list[tuple[bytes, bytes]]:
        """Return the headers that tell OpenAI's and Anthropic's SDKs whether and when to retry."""
        headers = [(b"x-should-retry", b"true" if self.status in _RETRIED and self.code != _NO_QUOTA else b"false")]
        if self.retry_s > 0:
            headers.append((b"retry-after-ms", str(math.ceil(self.retry_s * 1000)).encode()))
            headers.append((b"retry-after", str(math.ceil(self.retry_s)).encode()))
        return headers


@dataclass(frozen=True, slots=True)
class ErrorStyle:
    """How one API formats errors: `body` builds the error's JSON, and `event_format` wraps that JSON when a stream has already started."""

    protocol: str
    body: Callable[[ApiError], bytes]
    event_format: bytes = b"data: %s\n\n"

    def event(self, error: ApiError) -> bytes:
        """Format `error` as the final event of a stream, so that the client's SDK raises an exception."""
        return self.event_format % self.body(error)


def failed_response_events(error: ApiError, response: Mapping[str, object] | None = None, sequence_number: int = 0) -> bytes:
    """Return the events that end a Responses API stream: `error`, on which SDKs raise, and `response.failed`, which Codex reads.

    `response` is the response object that the stream last carried, and `sequence_number` the number of its next event.
    """
    cause = {"code": error.code, "message": error.message}
    details = {**cause, "param": error.param}
    failed = {"id": "", "object": "response", "output": [], **(response or {}), "status": "failed", "error": cause}
    first = {"type": "error", "sequence_number": sequence_number, **details, "error": {"type": error.kind, **details}}
    last = {"type": "response.failed", "sequence_number": sequence_number + 1, "response": failed}
    return write_event(first, "error") + write_event(last, "response.failed")


class _ResponsesStyle(ErrorStyle):
    def event(self, error: ApiError) -> bytes:
        return failed_response_events(error)


def _anthropic_body(error: ApiError) -> bytes:
    message = f"prompt is too long: {error.message}" if error.code == CONTEXT_EXCEEDED else error.message
    return json.dumps({"type": "error", "error": {"type": _ANTHROPIC_TYPES.get(error.status, "api_error"), "message": message}}).encode()


def _message_body(error: ApiError) -> bytes:
    return json.dumps({"error": error.message}).encode()


_OPENAI: Final = ErrorStyle("openai", ApiError.body)
_STYLES: Final = (
    ("/v1/messages", ErrorStyle("anthropic", _anthropic_body, b"event: error\ndata: %s\n\n")),
    ("/v1/responses", _ResponsesStyle("openai", ApiError.body)),
    ("/api/", ErrorStyle("ollama", _message_body, b"%s\n")),
    ("/v2/models/", ErrorStyle("open-inference", _message_body)),
)


def style_of(path: str) -> ErrorStyle:
    """Return the error format of the API (such as OpenAI's or Anthropic's) that a URL path belongs to."""
    for prefix, style in _STYLES:
        if path.startswith(prefix):
            return style
    return _OPENAI


def api_error_of_response(status: int, body: bytes) -> ApiError:
    """Convert a model server's error response to an ApiError, for use when the response cannot be relayed to the client unchanged."""
    if status < 400:
        return ApiError(502, _SERVER, "engine_failed", "the model server did not stream its response; send the request without stream")
    try:
        parsed = json.loads(body)
    except ValueError, RecursionError:
        parsed = body.decode("utf-8", "replace")
    error = parsed.get("error", parsed) if isinstance(parsed, dict) else parsed
    details = error if isinstance(error, dict) else {"message": error}
    kind, code, param = (value if isinstance(value := details.get(name), str) else "" for name in ("type", "code", "param"))
    message = truncate_utf8(str(details.get("message") or details.get("detail") or error), MAX_TEXT_BYTES)
    return ApiError(status, kind or _INVALID, code or "invalid_value", message, param or None)


def rpc_error_of(error: ApiError, model: str) -> RoostError:
    """Return the gRPC form of an error from the HTTP path, such as a model server's."""
    if error.code == CONTEXT_EXCEEDED:
        return ContextExceeded("prompt", error.message)
    if error.code == GenerationInterrupted.reason.lower():
        return RemoteError(grpc.StatusCode.ABORTED, error.message, GenerationInterrupted.reason)
    if error.status == 404 and _NO_SUCH_MODEL.search(error.message):  # the server lacks the model that Roost's entry names
        return EngineFailed(model, error.message)
    if error.status in MISSING_ROUTE_STATUSES:
        return InvalidField("model", f"the server of {model} does not support this method: {error.message}")
    if error.status < 500:
        return InvalidField(error.param or "request", error.message)
    return EngineFailed(model, error.message)


def api_error_of(error: RoostError) -> ApiError:
    """Return the HTTP form of a Roost error."""
    if isinstance(error, GenerationInterrupted) and error.is_timeout:
        return ApiError(504, _SERVER, CallTimedOut.reason.lower(), message_for_caller(error))
    status, kind = _BY_KIND.get(type(error)) or _BY_STATUS.get(status_of(error), (500, _SERVER))
    if isinstance(error, NoWorkerTookIt) and error.retry_after_s:  # every worker was busy
        status, kind = 429, _BUSY
    is_too_long = isinstance(error, InvalidField) and _TOO_LONG in error.problem  # agents shorten their conversation on this code
    code = CONTEXT_EXCEEDED if is_too_long else _CODES.get(type(error), error.reason.lower())
    if isinstance(error, InvalidField):
        param = error.field[:MAX_MODEL_NAME]
    elif isinstance(error, UnknownModel):
        param = "model"
    else:
        param = None
    return ApiError(status, kind, code, message_for_caller(error), param, retry_after_s(error))
