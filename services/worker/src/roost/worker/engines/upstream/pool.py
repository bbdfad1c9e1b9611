"""Send inference requests to one model server, and buffer each response for its reader.

aiohttp parses a response, but no task waits on its stream. The bytes are taken as they arrive instead, so that a token wakes one task and
not two, and such wake-ups can be batched.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final, cast

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from roost.cluster.errors import message_of
from roost.infra.http.client import ConnectFailed, HttpClient, parse_url
from roost.relay.routes import Headers

MAX_BUFFERED_BYTES: Final = 256 * 1024  # of a response; beyond it and aiohttp's buffer, the server has to wait for the reader
LAST_BYTES_S: Final = 0.5  # for the end of a response after its last event, so that the connection can be reused
# With many responses in flight, the later small parts of a body wait this long for others, and their readers then run back to back.
BATCH_S: Final = 0.005
BATCH_MIN_RESPONSES: Final = 8
# A model on the CPU stands still whenever a reader takes one of its cores, so its tokens always wait for others.
SHARED_CORES_BATCH_S: Final = 0.1
BATCH_MAX_PARTS: Final = 8
BATCH_MAX_BYTES: Final = 32 * 1024
UNBATCHED_READS: Final = 3  # the first token may follow an event without text


class ResponseFailed(Exception):
    """The connection broke, or the server sent something that is not HTTP."""


class Exchange:
    """One HTTP response as it arrives. The connection writes into this buffer, and one task reads from it."""

    def __init__(self, pool: ConnectionPool, on_data: Callable[[], None]) -> None:
        self.status = 0  # until the head has arrived
        self.headers: Headers = ()
        self.is_complete = False
        self.error: Exception | None = None
        self.buffered_bytes = 0
        self.sending: asyncio.Task[None] | None = None
        self._pool = pool
        self._on_data = on_data
        self._response: aiohttp.ClientResponse | None = None  # while its body arrives
        self._received_bytes = 0
        self._reads = 0  # in which the reader took a part of the body
        self._chunks: list[bytes] = []
        self._waiter: asyncio.Future[None] | None = None

    def begin(self, response: aiohttp.ClientResponse) -> None:
        """Take the head of the response, and follow its body."""
        self.sending, self._response, self.status = None, response, response.status
        self.headers = tuple([(name.decode("latin-1").lower(), value.decode("latin-1")) for name, value in response.raw_headers])
        if response.connection is not None and (transport := response.connection.transport) is not None:
            _Tap.on(transport).exchange = self
        self.receive()

    def receive(self, lost: Exception | None = None) -> None:
        """Take what aiohttp has parsed, and wake the reader. `lost` is the error that is ending the connection."""
        if self._response is None:
            return
        self._on_data()
        if lost is not None and not self._response.content.is_eof():  # aiohttp would take a reset for the end of an unframed body
            self.fail(ResponseFailed(message_of(lost)))
        self._fill()
        is_small = self.buffered_bytes < BATCH_MAX_BYTES and len(self._chunks) < BATCH_MAX_PARTS
        if is_small and self._reads >= UNBATCHED_READS and not self.is_complete:
            self._pool.wake_in_batch(self)
        else:
            self.wake()

    def _fill(self) -> None:
        content = cast("aiohttp.ClientResponse", self._response).content
        try:
            while self._received_bytes < content.total_bytes and self.buffered_bytes <= MAX_BUFFERED_BYTES:
                self._chunks.append(data := content.read_nowait())
                self.buffered_bytes += len(data)
                self._received_bytes += len(data)
            is_broken = content.exception() is not None
        except aiohttp.ClientError, HttpProcessingError:
            is_broken = True
        if is_broken:
            self.fail(ResponseFailed("the server closed the connection before the response was complete"))
            self.close()
        elif content.at_eof():
            self.is_complete = self.error is None
            self._response = None  # aiohttp has kept the connection for the next request
            self.close()

    def fail(self, error: Exception) -> None:
        """End an incomplete response with an error. Only the first error is kept."""
        if not self.is_complete and self.error is None:
            self.error = error
            self.wake()

    def close(self) -> None:
        """Close the connection if it is still receiving this response, which makes the server stop generating. Idempotent."""
        self._pool.running.discard(self)
        if self.sending is not None:
            self.sending.cancel()
        if self._response is not None:
            self._response.close()
            self._response = None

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
        while len(data) > MAX_BUFFERED_BYTES and self._response is not None:  # more may have had to wait
            self._fill()
            if not self._chunks:
                break
            data, self._chunks, self.buffered_bytes = b"".join((data, *self._chunks)), [], 0
        return data


class _Tap(asyncio.Protocol):
    """Stands between a connection and aiohttp's protocol, and tells the connection's latest exchange when that has got something."""

    exchange: Exchange

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol

    @classmethod
    def on(cls, transport: asyncio.Transport) -> _Tap:
        tap = transport.get_protocol()
        if not isinstance(tap, cls):
            transport.set_protocol(tap := cls(cast("asyncio.Protocol", tap)))
        return tap

    def data_received(self, data: bytes) -> None:
        self._protocol.data_received(data)
        self.exchange.receive()

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self.exchange.receive(lost=exc)
        self._protocol.connection_lost(exc)
        self.exchange.receive()

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()


class ConnectionPool:
    """The requests in flight to the host of `url`. `shares_cores`: the server computes on the cores that this process runs on."""

    def __init__(self, client: HttpClient, url: str, *, shares_cores: bool = False) -> None:
        self._client = client
        self._root = str(parse_url(url).with_path(""))
        self._shares_cores = shares_cores
        self._loop = asyncio.get_running_loop()
        self._batch: list[Exchange] = []
        self.running: set[Exchange] = set()

    def send(self, method: str, path: str, headers: Headers, body: bytes, on_data: Callable[[], None]) -> Exchange:
        """Start a request and return its pending response, which also reports any failure. `on_data` is called as bytes arrive."""
        exchange = Exchange(self, on_data)
        self.running.add(exchange)
        sending = self._send(exchange, method, path, headers, body)
        exchange.sending = asyncio.create_task(sending, name="call a model server", eager_start=True)
        return exchange

    async def _send(self, exchange: Exchange, method: str, path: str, headers: Headers, body: bytes) -> None:
        try:
            url = URL(self._root + path, encoded=True)
            exchange.begin(await self._client.send(method, url, headers=headers, body=body, timeout_s=math.inf, is_raw=True))
        except (aiohttp.ClientError, ValueError) as error:  # ValueError: a header that HTTP forbids
            exchange.sending = None
            exchange.fail(error if isinstance(error, ConnectFailed) else ResponseFailed(message_of(error)))
            exchange.close()

    def wake_in_batch(self, exchange: Exchange) -> None:
        """Wake the task that reads this HTTP response. Under load or on shared cores, group such wake-ups to save CPU."""
        if not self._shares_cores and len(self.running) < BATCH_MIN_RESPONSES:
            exchange.wake()
            return
        if not self._batch:
            self._loop.call_later(SHARED_CORES_BATCH_S if self._shares_cores else BATCH_S, self._wake_batch)
        self._batch.append(exchange)

    def _wake_batch(self) -> None:
        batch, self._batch = self._batch, []
        for exchange in batch:
            exchange.wake()

    def close(self) -> None:
        """Fail the responses that are still arriving, and close their connections."""
        for exchange in list(self.running):
            exchange.fail(ResponseFailed("the model was unloaded"))
            exchange.close()
