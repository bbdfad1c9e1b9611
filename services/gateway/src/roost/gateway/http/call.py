"""One HTTP request as a handler sees it, and the parts of the reply that the handler yields."""

import json
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from roost.gateway.router.messages import Event
from roost.service.process.slices import collect_in_slices

RawHeaders = list[tuple[bytes, bytes]]

JSON: Final = (b"content-type", b"application/json")
EVENT_STREAM: Final = (b"content-type", b"text/event-stream; charset=utf-8")
BODY_COPIES: Final = 3  # while a request runs: the body, the message to the worker, and that message's bytes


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
