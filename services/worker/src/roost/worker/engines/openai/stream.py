"""The chunks of one answer as they arrive: the connection's bytes, tidied, through httpx-sse."""

from __future__ import annotations

import codecs
import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from typing import Final

import httpx
from httpx_sse import EventSource

from roost.worker.engines.openai.sse import MAX_EVENT_BYTES, Chunk, EventTooLong, Tidy, error_text, read_event

_EVENTS: Final = {"content-type": "text/event-stream; charset=utf-8"}  # events are UTF-8, whatever a server says of its answers
MAX_ERROR_BYTES: Final = 64 * 1024


class NoEvents(ValueError):
    """The answer is of a kind that has no text for us. The message says of which."""


class _Tidied(httpx.AsyncByteStream):
    """The lines of `begun` and of the blocks that follow it."""

    def __init__(self, begun: bytes, blocks: AsyncIterator[bytes], heard: Callable[[], object]) -> None:
        self._begun = begun
        self._blocks = blocks
        self._heard = heard

    async def __aiter__(self) -> AsyncIterator[bytes]:
        tidy = Tidy()
        if lines := tidy.feed(self._begun):
            yield lines
        async for block in self._blocks:
            self._heard()
            if lines := tidy.feed(block):
                yield lines
        yield tidy.end()


async def chunks_of(response: httpx.Response, heard: Callable[[], object]) -> AsyncGenerator[Chunk, None]:
    """Each chunk; `heard` is called for all bytes, comments included.

    A server that does not stream answers with one object, which is read as if it had. Raises httpx.HTTPError where the connection
    breaks, NoEvents for an answer that is a page, EventTooLong.
    """
    if is_page(response):
        raise NoEvents(f"it is a page, not text: {(await read_text(response, 4096))[:120]}")
    blocks = response.aiter_bytes()
    begun = b""
    if _kind(response) == "application/json":  # which some say of events, too
        begun = await _beginning(blocks)
        if begun.removeprefix(codecs.BOM_UTF8).lstrip()[:1] in (b"{", b""):
            for chunk in (*read_event("", await _gathered(begun, blocks, MAX_EVENT_BYTES)), Chunk(is_done=True)):
                yield chunk
            return
    events = EventSource(httpx.Response(response.status_code, headers=_EVENTS, stream=_Tidied(begun, blocks, heard))).aiter_sse()
    async with aclosing(events):
        async for event in events:
            for chunk in read_event(event.event, event.data):
                yield chunk


def is_page(response: httpx.Response) -> bool:
    """Whether it is for people: a login, or whatever else stands at that address."""
    return _kind(response) in ("text/html", "application/xhtml+xml")


def _kind(response: httpx.Response) -> str:
    return str(response.headers.get("content-type", "")).partition(";")[0].strip().lower()


async def read_text(response: httpx.Response, limit: int) -> str:
    """The body as text; what goes beyond `limit` bytes is not read."""
    return await _gathered(b"", response.aiter_bytes(), limit)


async def sentence_of(response: httpx.Response) -> str:
    """The server's sentence in an error answer, or the beginning of whatever it sent."""
    text = (await read_text(response, MAX_ERROR_BYTES)).strip()
    try:
        return error_text(json.loads(text))
    except (ValueError, RecursionError):
        return text[:500] or (f"go to {response.headers['location'][:500]}" if "location" in response.headers else "")


async def _beginning(blocks: AsyncIterator[bytes]) -> bytes:
    """What comes first, up to something that can be seen."""
    begun = b""
    while not begun.strip() and (block := await anext(blocks, b"")):
        begun += block
    return begun


async def _gathered(begun: bytes, blocks: AsyncIterator[bytes], limit: int) -> str:
    body = bytearray(begun)
    async for block in blocks:
        body += block
        if len(body) > limit:
            break
    return body[:limit].decode("utf-8-sig", "replace")


__all__ = ["EventTooLong", "NoEvents", "chunks_of", "is_page", "read_text", "sentence_of"]
