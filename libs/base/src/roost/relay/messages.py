"""An HTTP request forwarded to a model server: its type and those of its response's chunks, its private headers, and its priority."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from roost.cluster.names import PRIORITIES

Headers = tuple[tuple[str, str], ...]
"""Names are in lower case."""

MAX_BODY_BYTES: Final = 64 * 1024 * 1024  # of a request
CHUNK_BYTES: Final = 1024 * 1024  # of a message to the gateway
MAX_RESPONSE_BYTES: Final = 512 * 1024 * 1024  # of a response that is not streamed; 2,048 embeddings of 4,096 digits take 190 MB

_HOP_BY_HOP: Final = frozenset(
    {"connection", "content-length", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"}
)
# Credentials, and whatever could make a server take the request for another one.
WARNING_HEADER: Final = "x-roost-warning"  # says what a successful response has left out
PRIVATE_REQUEST_HEADERS: Final = _HOP_BY_HOP | {
    "accept-encoding", "api-key", "authorization", "content-encoding", "cookie", "expect", "host", "proxy-authorization", "x-api-key",
    "x-http-method-override", "x-original-url", "x-request-id", "x-rewrite-url",
}  # fmt: skip
PRIVATE_RESPONSE_HEADERS: Final = _HOP_BY_HOP | {"alt-svc", "date", "server", "set-cookie", "strict-transport-security", "x-request-id"}


@dataclass(slots=True)
class HttpRequest:
    """An HTTP request to forward to a model server. In `path`, the placeholder `{model}` stands for the model name."""

    path: str
    body: bytes = field(repr=False)
    headers: Headers = (("content-type", "application/json"),)
    method: str = "POST"
    is_stream: bool = False
    can_continue: bool = False  # after a failover, another server could resume the response
    is_deterministic: bool = False  # a rerun should give the same response
    has_generate_defaults: bool = False  # see ForwardRequest in worker.proto
    server_priority: int = 0  # for a server that is known to read one, unless the body has its own
    tenant_priority: int | None = None  # on a worker: the priority within the limit of its tenant, if it has one
    prefers_rerun: bool = False  # on a worker: see `stream_rules.prefers_rerun`


@dataclass(slots=True)
class HttpChunk:
    """A part of a model server's HTTP response. The first chunk carries the status and headers; later chunks have status 0."""

    body: bytes
    tokens: int = 0  # generated tokens in this chunk: 1 per event, unless the server reports usage
    is_stream: bool = False  # the body has complete server-sent events
    status: int = 0
    headers: Headers = ()
    is_continuation: bool = False  # the response resumes a generation that a failed worker began
    is_plain_text: bool = True  # known only to the worker: the stream so far has no tool call or reasoning


def in_chunks(body: bytes, status: int, headers: Headers, tokens: int) -> list[HttpChunk]:
    """Split a response that is not streamed. `tokens` counts its output."""
    first = HttpChunk(body[:CHUNK_BYTES], tokens, status=status, headers=headers)
    return [first, *(HttpChunk(body[at : at + CHUNK_BYTES]) for at in range(CHUNK_BYTES, len(body), CHUNK_BYTES))]


def header_of(headers: Headers, name: str) -> str:
    """Return the first header of that name, or ""."""
    for key, value in headers:
        if key == name:
            return value
    return ""


def scheduled_priority(priority: int) -> int:
    """Return the priority with which Roost queues a request. 0-9 is its own scale, and only the model server reads any other number."""
    return priority if 0 <= priority < PRIORITIES else 0


def lowest_first_fields(priority: int) -> Mapping[str, object]:
    """Return the request fields that keep Roost's order on a server that serves the lowest priority first, as vLLM does."""
    return {"priority": -priority} if scheduled_priority(priority) else {}
