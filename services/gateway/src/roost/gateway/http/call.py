"""One HTTP request as a handler sees it, and the parts of the reply that the handler yields."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from typing import Final

RawHeaders = list[tuple[bytes, bytes]]

JSON: Final = (b"content-type", b"application/json")
EVENT_STREAM: Final = (b"content-type", b"text/event-stream; charset=utf-8")


@dataclass(slots=True)
class HttpCall:
    """A request whose body has been read and decompressed. `protocol` is its label in metrics and logs."""

    method: str
    path: str
    headers: RawHeaders
    body: bytes = field(repr=False)
    request_id: str
    protocol: str

    def header(self, name: bytes) -> str:
        """Return the first header of that lower-case name, or ""."""
        for key, value in self.headers:
            if key == name:
                return value.decode("latin-1")
        return ""


@dataclass(slots=True)
class Whole:
    """A complete response, which may be a model server's error. It is the only item of its reply."""

    status: int
    headers: RawHeaders
    parts: list[bytes] = field(repr=False)

    @property
    def body(self) -> bytes:
        """The parts joined."""
        return b"".join(self.parts)


@dataclass(slots=True)
class StreamStart:
    """The start of a streamed response with status 200. The reply's further items are bytes."""

    headers: RawHeaders


Reply = AsyncGenerator[Whole | StreamStart | bytes, None]
"""A `Whole`, or a `StreamStart` and then bytes. A reply may raise RoostError or ApiError at any point. Closing it cancels the request."""
