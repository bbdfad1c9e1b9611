"""Run one handler as an ASGI application: read the body, write the reply, and report errors in the format of the client's API.

If the client disconnects, its request is cancelled. If the client reads slowly, backpressure slows the response.
"""

import asyncio
import zlib
from contextlib import aclosing
from typing import Final

from starlette.types import Receive, Scope, Send

from roost.cluster.errors import InvalidField, RoostError
from roost.gateway.http.call import (
    BODY_COPIES,
    JSON,
    FullResponse,
    Handler,
    HttpCall,
    RawHeaders,
    Reply,
    StreamStart,
    header,
    request_id_of,
)
from roost.gateway.http.errors import ApiError, ErrorStyle, api_error_of
from roost.gateway.http.server import DISCONNECT_CALLBACKS
from roost.gateway.records.recorder import CallRuns, runs_of_call
from roost.gateway.requests.generations import Generations
from roost.gateway.requests.reporting import early_result_of
from roost.gateway.translation.idle_events import IdleEvents, idle_events_for
from roost.gateway.translation.ollama_management import BLOBS_PATH
from roost.infra.process.request_memory import MemoryHold, clear_tracebacks
from roost.infra.telemetry.logs import get_logger
from roost.relay.routes import find_route

_NO_BUFFERING: Final = [(b"cache-control", b"no-cache"), (b"x-accel-buffering", b"no")]
_OLLAMA_INFERENCE: Final = ("/api/chat", "/api/embed", "/api/embeddings", "/api/generate")
_PLAIN: Final = ("", "identity")
_COMPRESSED: Final = ("gzip", "x-gzip", "deflate")
_ANY_HEADER: Final = 32 + zlib.MAX_WBITS  # detect the format: some clients label gzip as deflate


class _Disconnected(Exception):
    """The client disconnected before it had sent the whole request body."""


class HttpEndpoint:
    """Runs any HTTP handler over ASGI: reads the request body, writes the handler's reply, and reports errors."""

    def __init__(self, generations: Generations, max_body_bytes: int) -> None:
        self._generations = generations
        self._max_body_bytes = max_body_bytes

    async def serve(self, handler: Handler, style: ErrorStyle, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one HTTP request with `handler`, and report any error in the API format that `style` describes."""
        writer = _ReplyWriter(send, request_id_of(scope))
        task, callbacks = asyncio.current_task(), scope[DISCONNECT_CALLBACKS]
        assert task is not None  # noqa: S101  # called by the server's task
        cancel, runs, result = task.cancel, CallRuns(scope["path"]), ""
        outside = runs_of_call.set(runs)
        try:
            with MemoryHold(self._generations.admission.request_memory, 0) as held:
                body = b"" if scope["path"].startswith(BLOBS_PATH) else await self._read_body(scope, receive, held)
                query = scope["query_string"]
                call = HttpCall(scope["method"], scope["path"], scope["headers"], body, writer.request_id, style.protocol, query=query)
                callbacks.add(cancel)
                async with aclosing(handler(call)) as reply:
                    await writer.write(call, reply)
        except _Disconnected:
            pass
        except asyncio.CancelledError:
            if cancel in callbacks or not writer.is_used or task.uncancel():  # the connection removes a callback when it calls it
                raise
        except (RoostError, ApiError) as error:
            callbacks.discard(cancel)
            clear_tracebacks(error)
            result = early_result_of(error)
            await writer.fail(error if isinstance(error, ApiError) else api_error_of(error), style)
        except Exception:  # noqa: BLE001  # a bug must cost only this request
            callbacks.discard(cancel)
            result = RoostError.reason.lower()
            get_logger().exception("request_broke", request_id=writer.request_id)
            await writer.fail(ApiError(500, "server_error", "internal", f"internal error, logged as request {writer.request_id}"), style)
        finally:
            callbacks.discard(cancel)
            runs_of_call.reset(outside)
            if runs:
                self._generations.reporter.record_call(runs, scope["path"], writer.request_id)
            elif result and _is_inference(scope["method"], scope["path"]):
                self._generations.reporter.record_unrun(style.protocol, result)

    async def _read_body(self, scope: Scope, receive: Receive, held: MemoryHold) -> bytes:
        """Read and decompress the body, charging it to the gateway's memory limit. Raises BodyTooLarge, InvalidField, NoCapacity."""
        limit = self._max_body_bytes
        if int(header(scope, b"content-length") or 0) > limit:
            raise BodyTooLarge(limit)
        parts, size = [], 0
        while True:
            message = await receive()
            if message["type"] == "http.disconnect":
                raise _Disconnected
            parts.append(message.get("body", b""))
            size += len(parts[-1])
            if size > limit:
                raise BodyTooLarge(limit)
            if not message.get("more_body", False):
                break
            held.grow_to(BODY_COPIES * size)
        body = decompressed(b"".join(parts), header(scope, b"content-encoding"), limit)
        held.grow_to(BODY_COPIES * len(body))
        return body


class _ReplyWriter:
    """Writes one response. Once a stream has started, an error can only be its last event."""

    def __init__(self, send: Send, request_id: str) -> None:
        self._send = send
        self._is_streaming = False
        self.request_id = request_id
        self.is_used = False

    async def write(self, call: HttpCall, reply: Reply) -> None:
        self.is_used = True
        whole: FullResponse | None = None
        idle: IdleEvents | None = None
        async for item in reply:
            if type(item) is bytes:
                body = item if idle is None else idle.feed(item)
                await self._send({"type": "http.response.body", "body": body, "more_body": True})
            elif isinstance(item, StreamStart):
                self._is_streaming = True
                idle = idle_events_for(call)
                await self._start(200, [*item.headers, *_NO_BUFFERING])
            elif isinstance(item, FullResponse):
                whole = item
        if whole is None:
            await self._send({"type": "http.response.body"})
        else:
            await self._write_whole(whole)

    async def fail(self, error: ApiError, style: ErrorStyle) -> None:
        if self._is_streaming:
            await self._send({"type": "http.response.body", "body": style.event(error)})
        else:
            await self._write_whole(FullResponse(error.status, [JSON, *error.headers()], [style.body(error)]))

    async def _write_whole(self, whole: FullResponse) -> None:
        parts = whole.parts[::-1] or [b""]
        whole.parts.clear()
        await self._start(whole.status, [*whole.headers, (b"content-length", b"%d" % sum(map(len, parts)))])
        while parts:  # one by one, to free each and to wait for a slow reader
            await self._send({"type": "http.response.body", "body": parts.pop(), "more_body": bool(parts)})

    async def _start(self, status: int, headers: RawHeaders) -> None:
        headers.append((b"x-request-id", self.request_id.encode("latin-1", "replace")))
        await self._send({"type": "http.response.start", "status": status, "headers": headers})


def _is_inference(method: str, path: str) -> bool:
    return method == "POST" and (path in _OLLAMA_INFERENCE or find_route(method, path) is not None)


class BodyTooLarge(ApiError):
    """The body exceeds `--max-body-bytes`."""

    def __init__(self, limit: int) -> None:
        super().__init__(413, "invalid_request_error", "request_too_large", f"the body exceeds {limit} bytes (--max-body-bytes)", "body")


def decompressed(body: bytes, encoding: str, limit: int) -> bytes:
    """Return the body decoded by its Content-Encoding. Raises InvalidField, and BodyTooLarge beyond `limit` bytes."""
    encoding = encoding.strip().lower()
    if encoding in _PLAIN:
        return body
    if encoding not in _COMPRESSED:
        raise InvalidField("content-encoding", f"must be gzip or deflate, or left out (got {encoding[:40]!r})")
    decompressor = zlib.decompressobj(_ANY_HEADER)
    try:
        text = decompressor.decompress(body, limit + 1)
    except zlib.error as error:
        raise InvalidField("body", f"is not valid {encoding}: {error}") from None
    if len(text) > limit:
        raise BodyTooLarge(limit)
    if not decompressor.eof:
        raise InvalidField("body", f"is truncated: its {encoding} stream has no end")
    return text
