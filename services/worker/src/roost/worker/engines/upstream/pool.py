"""Kept-alive HTTP/1.1 connections to one model server, parsed by httptools.

This client takes under 0.1 ms of CPU per request, whereas httpx takes about 2 ms. It does only what inference needs: no proxies and no
redirects.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Final, cast
from urllib.parse import urlsplit

import httptools

from roost.relay.messages import Headers

CONNECT_TIMEOUT_S: Final = 5.0
BACKLOG_RETRY_S: Final = 0.005
IDLE_S: Final = 1.5  # below the keep-alive timeout of common servers
MAX_BUFFERED_BYTES: Final = 256 * 1024  # of a response; beyond it the server has to wait for the reader
MAX_HEAD_BYTES: Final = 256 * 1024
LAST_BYTES_S: Final = 0.5  # for the end of a response after its last event, so that the connection can be reused
# With many responses in flight, the later small parts of a body wait this long for others, and their readers then run back to back.
BATCH_S: Final = 0.005
BATCH_MIN_RESPONSES: Final = 8
# A model on the CPU stands still whenever a reader takes one of its cores, so its tokens always wait for others.
SHARED_CORES_BATCH_S: Final = 0.1
BATCH_MAX_PARTS: Final = 8
UNBATCHED_READS: Final = 3  # the first token may follow an event without text
_JOIN_BELOW_BYTES: Final = 32 * 1024
_IDENTITY: Final = ("accept-encoding", "identity")  # compression does not pay for streamed tokens


class ConnectFailed(Exception):
    """No connection to the server could be opened."""


class ResponseFailed(Exception):
    """The connection broke, or the server sent something that is not HTTP."""


class Exchange:
    """One HTTP response as it arrives. The connection writes into this buffer, and one task reads from it."""

    def __init__(self, on_data: Callable[[], None]) -> None:
        self.status = 0  # until the head has arrived
        self.headers: Headers = ()
        self.is_complete = False
        self.error: Exception | None = None
        self.on_data = on_data
        self.close: Callable[[], object]  # set by the sender, and again whenever the request moves to another connection
        self.resume_reading: Callable[[], object] | None = None  # set while the connection is paused
        self.buffered_bytes = 0
        self._reads = 0  # in which the reader took a part of the body
        self._chunks: list[bytes] = []
        self._waiter: asyncio.Future[None] | None = None

    @property
    def can_wait(self) -> bool:
        """Whether the buffer has only a few small parts from the middle of the body."""
        is_small = self.buffered_bytes < _JOIN_BELOW_BYTES and len(self._chunks) < BATCH_MAX_PARTS
        return is_small and self._reads >= UNBATCHED_READS and not self.is_complete

    def feed(self, data: bytes) -> None:
        """Buffer a part of the body. Call `wake` afterwards."""
        self._chunks.append(data)
        self.buffered_bytes += len(data)

    def fail(self, error: Exception) -> None:
        """End an incomplete response with an error. Only the first error is kept."""
        if not self.is_complete and self.error is None:
            self.error = error
            self.wake()

    def wake(self) -> None:
        """Wake the task that is waiting to read this response."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def changed(self) -> asyncio.Future[None]:
        """Return a future for awaiting the next update to this HTTP response, such as more body data."""
        self._waiter = asyncio.get_running_loop().create_future()
        return self._waiter

    def take(self) -> bytes:
        """Remove and return the response body bytes that have arrived since the last call, which may be none."""
        data, self._chunks, self.buffered_bytes = b"".join(self._chunks), [], 0
        self._reads += bool(data)
        if self.resume_reading is not None:
            self.resume_reading()
            self.resume_reading = None
        return data


class _Connection(asyncio.Protocol):
    """One HTTP connection. It returns to its pool as soon as a response has fully arrived, even if nobody has read the response yet."""

    def __init__(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._parser = httptools.HttpResponseParser(self)
        self._headers: list[tuple[str, str]] = []
        self._received_bytes = 0
        self._resend: Callable[[], None] | None = None
        self.transport: asyncio.Transport
        self.exchange: Exchange | None = None
        self.idle_since = 0.0

    def send(self, exchange: Exchange, head: bytes, body: bytes, resend: Callable[[], None] | None = None) -> None:
        """Send a request. Call `resend` if the connection closes before any response, as when the server has timed it out while idle."""
        self.exchange, self._received_bytes, self._resend = exchange, 0, resend
        exchange.close = lambda: self.abort(exchange)
        if len(body) < _JOIN_BELOW_BYTES:
            self.transport.write(head + body)
        else:
            self.transport.writelines((head, body))

    def abort(self, exchange: Exchange) -> None:
        """Close the connection if it is still receiving this response, which makes the server stop generating."""
        if self.exchange is exchange:
            self.exchange = self._resend = None
            self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._pool.connections.add(self)

    def data_received(self, data: bytes) -> None:
        exchange, self._resend = self.exchange, None
        if exchange is None:
            self.transport.abort()
            return
        self._received_bytes += len(data)
        exchange.on_data()
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            exchange.fail(ResponseFailed(f"the response is not valid HTTP/1.1: {error}"))
            self.transport.abort()
        if not exchange.status and self._received_bytes > MAX_HEAD_BYTES:
            exchange.fail(ResponseFailed(f"the response headers exceed {MAX_HEAD_BYTES} bytes"))
            self.transport.abort()
        elif exchange.buffered_bytes > MAX_BUFFERED_BYTES and self.exchange is exchange and exchange.resume_reading is None:
            self.transport.pause_reading()
            exchange.resume_reading = self.transport.resume_reading
        if exchange.can_wait:
            self._pool.wake_in_batch(exchange)
        else:
            exchange.wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._pool.forget(self)
        exchange, resend, self.exchange, self._resend = self.exchange, self._resend, None, None
        if exchange is None:
            return
        exchange.resume_reading = None
        if resend is not None:
            resend()
        elif exc is None and exchange.status and not any(name in ("content-length", "transfer-encoding") for name, _ in exchange.headers):
            exchange.is_complete = exchange.error is None  # such a body ends with its connection
            exchange.wake()
        else:
            exchange.fail(ResponseFailed(str(exc or "the server closed the connection before the response was complete")))

    # --- called by the parser -------------------------------------------------------------------------

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.decode("latin-1").lower(), value.decode("latin-1")))

    def on_headers_complete(self) -> None:
        status, headers, self._headers = self._parser.get_status_code(), self._headers, []
        if self.exchange is not None and status >= 200:
            self.exchange.status, self.exchange.headers = status, tuple(headers)

    def on_body(self, body: bytes) -> None:
        if self.exchange is not None:
            self.exchange.feed(body)

    def on_message_complete(self) -> None:
        self._headers.clear()  # trailers
        if self.exchange is not None and self.exchange.status:
            self.exchange.is_complete = True
            self.exchange = None
            if self._parser.should_keep_alive() and not self.transport.get_write_buffer_size():
                self._pool.give_back(self)
            else:
                self.transport.abort()


class ConnectionPool:
    """Keep-alive HTTP connections to the host of `url`, bounded by the worker's concurrency limit. `headers` go with every request.

    `shares_cores`: the server computes on the cores that this process runs on. `socket_path`: a Unix socket that replaces the host.
    """

    def __init__(
        self, url: str, headers: Headers, tls: ssl.SSLContext | None = None, *, shares_cores: bool = False, socket_path: str = ""
    ) -> None:
        parts = urlsplit(url)
        self._host, self._port = parts.hostname or "", parts.port or (80 if tls is None else 443)
        self._socket_path = socket_path
        self._tls = tls
        self._shares_cores = shares_cores
        self._fixed = _header_lines((("host", parts.netloc.rpartition("@")[2].encode("idna").decode()), _IDENTITY, *headers))
        self._loop = asyncio.get_running_loop()
        self._idle: list[_Connection] = []
        self._batch: list[Exchange] = []
        self.connections: set[_Connection] = set()  # open ones, idle or not

    def wake_in_batch(self, exchange: Exchange) -> None:
        """Wake the task that reads this HTTP response. Under load or on shared cores, group such wake-ups to save CPU."""
        if not self._shares_cores and len(self.connections) - len(self._idle) < BATCH_MIN_RESPONSES:
            exchange.wake()
            return
        if not self._batch:
            self._loop.call_later(SHARED_CORES_BATCH_S if self._shares_cores else BATCH_S, self._wake_batch)
        self._batch.append(exchange)

    def _wake_batch(self) -> None:
        batch, self._batch = self._batch, []
        for exchange in batch:
            exchange.wake()

    def send(self, method: str, path: str, headers: Headers, body: bytes, on_data: Callable[[], None]) -> Exchange:
        """Start a request and return its pending response, which also reports any failure. `on_data` is called as bytes arrive."""
        head = f"{method} {path} HTTP/1.1\r\n{self._fixed}{_header_lines(headers)}content-length: {len(body)}\r\n\r\n".encode("latin-1")
        exchange = Exchange(on_data)

        def connect() -> None:
            exchange.close = self._loop.create_task(self._connect_and_send(exchange, head, body), name="connect to a model server").cancel

        while self._idle:
            connection = self._idle.pop()
            if self._loop.time() - connection.idle_since < IDLE_S and not connection.transport.is_closing():
                connection.send(exchange, head, body, resend=connect)
                return exchange
            connection.transport.close()
        connect()
        return exchange

    async def _connect_and_send(self, exchange: Exchange, head: bytes, body: bytes) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                connection = await self._connect()
        except OSError as error:  # includes TimeoutError and TLS errors
            exchange.fail(ConnectFailed(str(error) or f"no connection within {CONNECT_TIMEOUT_S:g} s"))
        else:
            connection.send(exchange, head, body)

    async def _connect(self) -> _Connection:
        if not self._socket_path:
            return (await self._loop.create_connection(lambda: _Connection(self), self._host, self._port, ssl=self._tls))[1]
        while True:
            with socket.socket(socket.AF_UNIX) as link:
                link.setblocking(False)
                try:
                    link.connect(self._socket_path)
                except BlockingIOError:  # the server's backlog is full. Unlike TCP, the kernel does not try again
                    await asyncio.sleep(BACKLOG_RETRY_S)
                else:
                    return (await self._loop.create_unix_connection(lambda: _Connection(self), sock=socket.socket(fileno=link.detach())))[1]

    def give_back(self, connection: _Connection) -> None:
        """Keep a connection for the next request."""
        connection.idle_since = self._loop.time()
        self._idle.append(connection)

    def forget(self, connection: _Connection) -> None:
        """Drop a connection that has closed."""
        self.connections.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)

    def close(self) -> None:
        """Close all connections. Responses that are still arriving fail."""
        for connection in list(self.connections):
            if (exchange := connection.exchange) is not None:
                exchange.fail(ResponseFailed("the model was unloaded"))
                connection.abort(exchange)
            connection.transport.abort()


def _header_lines(headers: Headers) -> str:
    return "".join([f"{name}: {value}\r\n" for name, value in headers])
