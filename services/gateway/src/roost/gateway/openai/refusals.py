"""How a refusal reads in OpenAI's words: status, type, code, and when to come again. One table."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import grpc

from roost.client import CallTimedOut, ClusterUnreachable, GenerationInterrupted, NoWorkerTookIt
from roost.cluster.errors import InvalidField, ModelLoadFailed, ModelTooLarge, NotIdentified, RoostError, UnknownModel
from roost.cluster.names import MAX_MODEL_NAME
from roost.service.errors import MAX_TEXT_BYTES, retry_after_s, status_of, truncate_utf8

_INVALID: Final = "invalid_request_error"
_SERVER: Final = "server_error"
_BUSY: Final = "rate_limit_error"
# What the client itself finds out comes first; what servers refuse goes by its gRPC status.
_BY_KIND: Final[Mapping[type[RoostError], tuple[int, str]]] = {
    CallTimedOut: (504, _SERVER),
    ClusterUnreachable: (503, _SERVER),
    GenerationInterrupted: (502, _SERVER),
    NoWorkerTookIt: (503, _SERVER),
    ModelLoadFailed: (500, _SERVER),
    ModelTooLarge: (500, _SERVER),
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
}
_TOO_LONG: Final = "context"  # a word of every refusal of a prompt that does not fit, whichever engine or server read it
_RETRIED: Final = frozenset({429, 502, 503, 504})


@dataclass(frozen=True, slots=True)
class Refusal:
    """`status` is HTTP's; `retry_s` 0.0 where the server names no time."""

    status: int
    kind: str
    code: str
    message: str
    param: str | None = None
    retry_s: float = 0.0

    def body(self) -> bytes:
        """The JSON object that OpenAI's clients read."""
        error = {"message": self.message, "type": self.kind, "param": self.param, "code": self.code}
        return json.dumps({"error": error}, ensure_ascii=False).encode()

    def event(self) -> bytes:
        """The same in a stream that has begun."""
        return b"data: " + self.body() + b"\n\n"

    def headers(self) -> list[tuple[bytes, bytes]]:
        """When to come again, and whether that helps at all: OpenAI's clients heed both."""
        headers = [(b"x-should-retry", b"true" if self.status in _RETRIED else b"false")]
        if self.retry_s > 0:
            headers.append((b"retry-after-ms", str(math.ceil(self.retry_s * 1000)).encode()))
            headers.append((b"retry-after", str(math.ceil(self.retry_s)).encode()))
        return headers


def refusal_of(error: RoostError) -> Refusal:
    """Every refusal there is."""
    status, kind = _BY_KIND.get(type(error)) or _BY_STATUS.get(status_of(error), (500, _SERVER))
    if isinstance(error, NoWorkerTookIt) and error.retry_after_s:  # all were only busy: to its caller that is one full queue
        status, kind = 429, _BUSY
    is_too_long = isinstance(error, InvalidField) and _TOO_LONG in error.problem  # by this code agents shorten their conversation
    code = "context_length_exceeded" if is_too_long else _CODES.get(type(error), error.reason.lower())
    param = error.field[:MAX_MODEL_NAME] if isinstance(error, InvalidField) else "model" if isinstance(error, UnknownModel) else None
    return Refusal(status, kind, code, truncate_utf8(str(error), MAX_TEXT_BYTES), param, retry_after_s(error))
