"""The gateway's uvicorn server: one address, batched writes, no signal handlers or logging of its own, and a bounded shutdown."""

import asyncio
import contextlib
import math
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final, cast

import httptools
import uvicorn
from starlette.types import ASGIApp, Scope
from uvicorn._types import ASGISendEvent
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from roost.infra.auth.callers import certificate_names
from roost.infra.auth.revocations import RevokedCertificates, drop_when_revoked, revoked_by
from roost.infra.process.addresses import check_free, family_of, join, stop_listening
from roost.infra.process.startup import PortTaken
from roost.infra.rpc.server_tls import server_context
from roost.infra.tls import TlsFiles

MAX_BUFFERED_BYTES: Final = 16 * 1024  # larger writes go straight to the transport, so that it can apply backpressure
BACKLOG: Final = 4096  # 1,000 clients may connect at once
NOT_HTTP_MESSAGE: Final = "Not a valid HTTP/1.1 request. Is the client using TLS (https instead of http) or HTTP/2?"
MAX_HEAD_BYTES: Final = 64 * 1024  # may be exceeded by one read; proxies' cookies and tokens take a few KB
HEAD_TOO_LONG_MESSAGE: Final = f"The URL and headers exceed {MAX_HEAD_BYTES} bytes."
DISCONNECT_PROBE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"  # a probe: live clients ignore it, and after a disconnect the next write fails
FIRST_PROBE_INTERVAL_S: Final = 0.1  # between the first 2 probes; doubles each time
IDLE_S: Final = 620  # longer than proxies' idle timeouts (Google's is 600 s), so that the sender closes first
CERTIFICATE_NAMES: Final = "roost.certificate_names"  # ASGI scope key: the verified client certificate's names, None without one
DISCONNECT_CALLBACKS: Final = "roost.disconnect_callbacks"  # scope key: a set; each is removed and called when the client disconnects
FLUSH_S: Final = 1.0  # the least time that connections get at shutdown to deliver their last bytes
DISCONNECT_POLL_S: Final = 0.05


class CorkedTransport:
    """Wraps a transport and buffers small writes. The buffer is flushed before the transport closes.

    Socket writes are half of the gateway's work per token. An overloaded gateway has several tokens ready per stream, so batching them
    helps it catch up. Otherwise, the only effect is that each token is sent 1 iteration later.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._soon = asyncio.get_running_loop().call_soon
        self._buffer: list[bytes] = []
        self._buffered_bytes = 0

    def write(self, data: bytes) -> None:
        """Buffer data, and send it in order no later than the next loop iteration."""
        if self._buffered_bytes + len(data) >= MAX_BUFFERED_BYTES:
            self._flush()
            self._transport.write(data)
            return
        if not self._buffer:
            self._soon(self._flush)
        self._buffer.append(data)
        self._buffered_bytes += len(data)

    def close(self) -> None:
        """Flush the buffer and close the transport."""
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        data = b"".join(self._buffer)
        self._buffer.clear()
        self._buffered_bytes = 0
        if data and not self._transport.is_closing():
            self._transport.write(data)

    def __getattr__(self, name: str) -> object:
        return getattr(self._transport, name)

    def __repr__(self) -> str:
        return f"<CorkedTransport {self._buffered_bytes} bytes buffered for {self._transport!r}>"


class _Unchunked(RequestResponseCycle):
    """A response to an HTTP/1.0 client, which cannot read chunks. Without a Content-Length, closing the connection ends the body."""

    _has_length = True

    async def send(self, message: ASGISendEvent) -> None:
        if message["type"] == "http.response.start":
            self._has_length = any(name.lower() == b"content-length" for name, _ in message.get("headers", ()))
            self.chunked_encoding = None if self._has_length else False
        elif message["type"] == "http.response.body" and not self._has_length:
            self.expected_content_length = len(message.get("body", b""))
        await super().send(message)


class _Http11(HttpToolsProtocol):
    """An HTTP/1.1 protocol that ignores Upgrade requests, such as those that Java's client sends by default.

    httptools stops parsing at an upgrade and would lose the body. The request is therefore replayed to a new parser without its Upgrade and
    Connection headers.
    """

    _head_bytes = 0  # received so far of an incomplete request head
    _is_in_head = False
    _certificate_names: tuple[bytes, ...] | None = None
    _revoked: RevokedCertificates | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # matches uvicorn
        super().connection_made(transport)
        self.transport = cast("asyncio.Transport", CorkedTransport(transport))
        self._disconnect_callbacks: set[Callable[[], object]] = set()
        if certificate := transport.get_extra_info("peercert"):
            self._certificate_names = certificate_names(certificate)
            drop_when_revoked(transport, self._revoked, transport.abort)
        self._restart_idle_timer_if_draining()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        while self._disconnect_callbacks:
            self._disconnect_callbacks.pop()()

    def on_message_begin(self) -> None:
        self._is_in_head, self._head_bytes = True, 0
        super().on_message_begin()
        cast("dict[str, object]", self.scope)[DISCONNECT_CALLBACKS] = self._disconnect_callbacks
        cast("Scope", self.scope)[CERTIFICATE_NAMES] = self._certificate_names

    def on_headers_complete(self) -> None:
        self._is_in_head = False
        if not self.parser.should_upgrade():
            super().on_headers_complete()
            if self.scope["http_version"] == "1.0":
                self.cycle.__class__ = _Unchunked  # safe: the response has not started

    def on_message_complete(self) -> None:
        if not self.parser.should_upgrade():
            super().on_message_complete()

    def data_received(self, data: bytes | memoryview) -> None:
        self._unset_keepalive_if_required()
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as upgrade:
            head = [b"%s %s HTTP/1.1" % (self.parser.get_method(), self.url)]
            head += [b"%s: %s" % header for header in self.headers if header[0] not in (b"upgrade", b"connection")]
            self.parser = httptools.HttpRequestParser(self)
            self.data_received(b"\r\n".join([*head, b"", data[upgrade.args[0] :]]))
        except httptools.HttpParserError:
            self.send_400_response(NOT_HTTP_MESSAGE)
        if self._is_in_head:
            self._head_bytes += len(data)
            if self._head_bytes > MAX_HEAD_BYTES:
                self.send_400_response(HEAD_TOO_LONG_MESSAGE)
        self._restart_idle_timer_if_draining()

    def retire(self, within: float) -> None:
        super().retire(within)
        self._restart_idle_timer_if_draining()

    def _restart_idle_timer_if_draining(self) -> None:
        """Apply the drain's short idle timeout. uvicorn starts its timer only after a response, which misses unused connections."""
        if self.server_state.lame_duck:
            self.timeout_keep_alive = self.config.timeout_keep_alive
            if self.cycle is None or self.cycle.response_complete:
                self._unset_keepalive_if_required()
                self.timeout_keep_alive_task = self.loop.call_later(self.timeout_keep_alive, self.timeout_keep_alive_handler)

    def eof_received(self) -> bool:  # type: ignore[override]  # asyncio uses the result; uvicorn returns None
        """Handle a half-close, and return True to keep the connection open.

        Many old clients half-close after the request and wait for the response. Only a write can distinguish them from a client that has
        disconnected. Over TLS, or once the response has started, EOF counts as a disconnect.
        """
        cycle = self.cycle
        may_be_waiting = self.scheme == "http" and cycle is not None and not (cycle.more_body or cycle.response_started)
        if may_be_waiting:
            cycle.keep_alive = False
            if cycle.scope["http_version"] != "1.0":  # HTTP/1.0 would take the probe for the response
                self._probe_client(cycle, FIRST_PROBE_INTERVAL_S)
        return may_be_waiting

    def shutdown(self) -> None:
        if not self.transport.is_closing():  # an asyncio TLS transport that is closed twice can no longer be aborted
            super().shutdown()

    def _probe_client(self, cycle: RequestResponseCycle, pause_s: float) -> None:
        if not (cycle.response_started or cycle.disconnected or self.transport.is_closing()):
            self.transport.write(DISCONNECT_PROBE)
            self.loop.call_later(pause_s, self._probe_client, cycle, 2 * pause_s)


class _Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.grace_s = FLUSH_S
        self.exiting = asyncio.Event()

    async def main_loop(self) -> None:
        """Update the Date header once per second until `exiting`. uvicorn's own loop wakes 10 times as often."""
        while not await self.on_tick(0):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self.exiting.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signal handling to the process."""
        yield

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await stop_listening(self.servers)
        # Abort before uvicorn's own timeout: handlers then see a disconnect and return, whereas uvicorn logs a traceback for each.
        self.config.timeout_graceful_shutdown = math.ceil(self.grace_s + FLUSH_S)
        aborting = asyncio.get_running_loop().call_later(self.grace_s, self._abort_connections)
        await super().shutdown(sockets)
        aborting.cancel()
        self._abort_connections()

    def _abort_connections(self) -> None:
        for connection in list(self.server_state.connections):  # requests that overran, and clients that never close
            connection.transport.abort()


class HttpServer:
    """A running HTTP server, created by `http_server`."""

    def __init__(self, server: _Server, port: int) -> None:
        self._server = server
        self.port = port

    async def stop_listening(self) -> None:
        """Close the port. Open connections are still served."""
        await stop_listening(self._server.servers)

    def drain_connections(self, idle_s: int) -> None:
        """Send `Connection: close` with every further response, and close connections that stay unused for `idle_s`. Idempotent.

        Closing a connection as soon as it is idle would lose the request that a busy client sends next.
        """
        state = self._server.server_state
        if not state.lame_duck:
            state.lame_duck = True
            self._server.config.timeout_keep_alive = idle_s
            for connection in list(state.connections):
                connection.retire(within=0)

    async def wait_for_disconnects(self) -> None:
        """Wait until no connection can carry another request."""
        connections = self._server.server_state.connections
        while not all(each.transport.is_closing() for each in connections):  # noqa: ASYNC110 - uvicorn has no event for this
            await asyncio.sleep(DISCONNECT_POLL_S)

    def stop(self, grace_s: float = 0.0) -> None:
        """Stop listening, and abort connections still open after `grace_s` (at least FLUSH_S). Calling `stop()` again does nothing."""
        if not self._server.should_exit:
            self._server.grace_s = max(grace_s, FLUSH_S)
            self._server.should_exit = True
            self._server.exiting.set()
            for connection in list(self._server.server_state.connections):  # they must not start another request meanwhile
                connection.shutdown()


@contextlib.asynccontextmanager
async def http_server(
    application: ASGIApp, *, host: str, port: int, tls: TlsFiles | None, shares_port: bool = False
) -> AsyncIterator[HttpServer]:
    """Run an HTTP server for the duration of the block. Port 0 picks a free port. `shares_port` enables SO_REUSEPORT.

    Raises PortTaken, or CannotStart for an invalid TLS file.
    """
    address = host if shares_port else check_free(host, port, flag="--http-port")
    with socket.socket(family_of(address), socket.SOCK_STREAM) as listening:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT if shares_port else socket.SO_REUSEADDR, 1)
        try:
            listening.bind((address, port))
        except OSError as error:  # taken since it was checked
            raise PortTaken(join(host, port), "another process listens there; choose another port with --http-port") from error
        listening.listen(BACKLOG)
        listening.setblocking(False)
        server = _Server(_config(application, tls))
        serving = asyncio.create_task(server.serve(sockets=[listening]), name="http")
        running = HttpServer(server, listening.getsockname()[1])
        try:
            while not (server.started or serving.done()):  # noqa: ASYNC110 - uvicorn has no event for this; it takes a few iterations
                await asyncio.sleep(0)
            yield running
        finally:
            running.stop()
            await serving


def _config(application: ASGIApp, tls: TlsFiles | None) -> uvicorn.Config:
    # Probes and token users have no client certificate, so it is optional here. `HttpGate` authenticates.
    context = None if tls is None else server_context(tls, alpn_protocol="http/1.1", requires_certificate=False)

    class Http11(_Http11):
        _revoked = None if tls is None else revoked_by(tls.authority)

    return uvicorn.Config(
        application,
        http=Http11,
        interface="asgi3",
        loop="none",
        lifespan="off",
        ws="none",
        log_config=None,
        log_level="warning",
        access_log=False,
        server_header=False,
        timeout_keep_alive=IDLE_S,
        ssl_context_factory=None if context is None else lambda *_: context,
    )
