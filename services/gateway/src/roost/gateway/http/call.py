"""One HTTP request as a handler sees it, and its reply: the parts that the handler yields, and what the gateway adds to them."""

import json
import math
import secrets
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

from starlette.types import Scope

from roost.client import Decision
from roost.cluster.errors import InvalidField
from roost.cluster.names import check_request_id
from roost.cluster.quantities import parse_duration
from roost.cluster.sizes import format_size
from roost.flow.config import MAX_ADMISSION_S
from roost.flow.flow import MIN_TIMEOUT_S
from roost.flow.stream_events import Phase, Progress
from roost.gateway.router.messages import Event
from roost.infra.process.slices import collect_in_slices

RawHeaders = list[tuple[bytes, bytes]]

JSON: Final = (b"content-type", b"application/json")
EVENT_STREAM: Final = (b"content-type", b"text/event-stream; charset=utf-8")
BODY_COPIES: Final = 3  # while a request runs: the body, the message to the worker, and that message's bytes
TIMEOUT_HEADER: Final = b"x-roost-timeout"
MAX_HEADER_TIMEOUT_S: Final = 86_400.0
_IMPLICIT_UNITS_S: Final[Mapping[bytes, float]] = {b"x-stainless-read-timeout": 1.0, b"x-envoy-expected-rq-timeout-ms": 0.001}
# A comment starts the stream with status 200, so the first heartbeats (1 per second) are skipped: a rejection keeps its own status.
QUIET_HEARTBEATS: Final = 3
OVERLONG_QUIET_S: Final = 50.0  # proxies usually wait 60 s
MIN_OVERLONG_BYTES: Final = 4096
TOKEN_BYTES: Final = 3.5  # as in source code; prose has more
HEARTBEAT_S: Final = 1.0
CATCHING_UP: Final = b": running the request again after a failover\n\n"
_WORKER: Final = b"x-roost-worker"
MODEL_HEADER: Final = b"x-roost-model"
_PHASES: Final = {Phase.LOADING: "loading", Phase.QUEUED: "waiting for", Phase.PREFILL: "reading the prompt for", Phase.DECODE: "running"}


@dataclass(slots=True)
class HttpCall:
    """An incoming HTTP request, with its body already read and decompressed.

    `protocol` names the request's API in metrics and logs. `received_at` is the monotonic arrival time, at which its timeout starts.
    `on_event` gets the events of its scheduling and progress. The reply yields empty bytes after each, so that they can be sent on.
    """

    method: str
    path: str
    headers: RawHeaders
    body: bytes = field(repr=False)
    request_id: str
    protocol: str
    received_at: float = field(default_factory=time.monotonic)
    query: bytes = b""
    on_event: Callable[[Event], None] | None = None
    has_generate_defaults: bool = False  # see HttpRequest
    server_priority: int = 0  # see HttpRequest
    reports_acceptance: bool = False  # `on_event` also gets Accepted
    prompt_index: int | None = None  # see GatewayRequest
    has_fallback: bool = False  # see GatewayRequest
    answering_model: str = ""  # set before the reply starts, unless a group has a choice

    def header(self, name: bytes) -> str:
        """Return the value of the first header called `name` (given in lower case), or "" if there is none."""
        for key, value in self.headers:
            if key == name:
                return value.decode("latin-1")
        return ""


@dataclass(slots=True)
class FullResponse:
    """A complete, non-streamed HTTP response, possibly a model server's error. A handler that yields one yields nothing else."""

    status: int
    headers: RawHeaders
    parts: list[bytes] = field(repr=False)

    @property
    def body(self) -> bytes:
        """The whole response body, joined from its chunks."""
        return b"".join(self.parts)


@dataclass(slots=True)
class StreamStart:
    """The headers of a streamed HTTP response with status 200. A handler yields this first, and then the body as bytes."""

    headers: RawHeaders


Reply = AsyncGenerator[FullResponse | StreamStart | bytes]
"""A `FullResponse`, or a `StreamStart` and then bytes. May raise RoostError or ApiError at any point. Closing it cancels the request."""
Handler = Callable[[HttpCall], Reply]


async def list_response(fields: Mapping[str, object], key: str, entries: Iterable[object], *, end: str = "") -> FullResponse:
    """Encode a JSON object with `fields` and a long list under `key`, without blocking the event loop. `end` follows it."""
    start = json.dumps({**fields, key: []}).removesuffix("]}")
    encoded = await collect_in_slices(map(json.dumps, entries))
    return FullResponse(200, [JSON], [f"{start}{', '.join(encoded)}]}}{end}".encode()])


def time_left_s(call: HttpCall, *, is_stream: bool) -> float | None:
    """Return the seconds until the request's deadline, or None if it has none. Raises InvalidField for a bad `x-roost-timeout`.

    The earliest of its headers applies. Those that Envoy and the OpenAI and Anthropic SDKs add apply only without streaming, because they
    may limit the wait for one chunk rather than for the whole stream.
    """
    timeout_s = math.inf
    for name, value in call.headers:
        if name == TIMEOUT_HEADER:
            seconds = parse_duration(value.decode("latin-1"), name.decode())
            if not 0 < seconds <= MAX_HEADER_TIMEOUT_S:
                got = value[:20].decode("latin-1")
                raise InvalidField(
                    name.decode(), f"must be seconds, above 0 and at most {MAX_HEADER_TIMEOUT_S:g}, such as 2.5 (got {got!r})"
                )
            timeout_s = min(timeout_s, seconds)
        elif not is_stream and name in _IMPLICIT_UNITS_S:
            seconds = _number(value) * _IMPLICIT_UNITS_S[name]
            if 0 < seconds < MAX_ADMISSION_S:  # the caller did not write this header, so an odd value or an SDK's default is ignored
                timeout_s = min(timeout_s, seconds)
    return None if timeout_s == math.inf else max(MIN_TIMEOUT_S, timeout_s - (time.monotonic() - call.received_at))


def _number(value: bytes) -> float:
    try:
        return float(value)
    except ValueError:
        return math.nan


def header(scope: Scope, name: bytes) -> str:
    """Return the value of the first header called `name` (given in lower case), or "" if there is none."""
    for key, value in scope["headers"]:
        if key == name:
            return str(value.decode("latin-1"))
    return ""


def request_id_of(scope: Scope) -> str:
    """Return the client's X-Request-Id if it is valid, or else a random id."""
    if (given := header(scope, b"x-request-id")) and given.isprintable():
        try:
            check_request_id(given)
        except InvalidField:
            pass
        else:
            return given
    return secrets.token_hex(16)


def may_be_overlong(body: bytes, context_tokens: int) -> bool:
    """Return whether a request's text probably exceeds a context. Only the model's server can tell, and agents compact at its status."""
    characters = len(body) - 5 * body.count(b"\\u")  # JSON may spend 6 bytes on one
    return 0 < context_tokens * TOKEN_BYTES < characters and b";base64," not in body and b'"base64"' not in body


def keepalive_comment(progress: Progress, model: str, heartbeats: int) -> bytes:
    """Return an SSE comment that keeps a waiting stream alive through proxies, or b"" during the first seconds of the wait."""
    if heartbeats < QUIET_HEARTBEATS:
        return b""
    eta = f", ready in {progress.eta_s:.0f} s" if progress.eta_s >= 1 else ""
    if 0 < progress.fetch_total_bytes <= progress.fetched_bytes:
        return f": verifying or converting {model}\n\n".encode()
    if progress.fetched_bytes or progress.fetch_total_bytes:
        total = f" of {format_size(progress.fetch_total_bytes)}" if progress.fetch_total_bytes else ""
        return f": fetching {model}, {format_size(progress.fetched_bytes)}{total}{eta}\n\n".encode()
    ahead = f", {progress.ahead} ahead" if progress.ahead else ""
    return f": {_PHASES.get(progress.phase, 'working on')} {model}{ahead}{eta}\n\n".encode()


def stream_headers(routing: RawHeaders, first_part: bytes) -> RawHeaders:
    """Return the `worker_headers` of a stream. One that starts with a keep-alive comment names no worker or model, as that may change."""
    return [header for header in routing if header[0] not in (_WORKER, MODEL_HEADER)] if first_part.startswith(b":") else routing


def worker_headers(decision: Decision) -> RawHeaders:
    """Return the response headers that name the chosen worker, the scheduler's action and, for a group, the chosen model."""
    headers = [(_WORKER, decision.worker_id.encode("latin-1", "replace")), (b"x-roost-action", decision.action.value.encode())]
    return [*headers, (MODEL_HEADER, quote(decision.model, safe="/:@+").encode())] if decision.model else headers
