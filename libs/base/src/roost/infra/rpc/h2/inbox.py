"""Buffer a call's unread messages, and apply HTTP/2 flow control.

The peer's window is replenished only while at most UNREAD_BYTES are unread. A larger message must first get a permit from ReceiveLimiter,
which limits concurrent large messages. The window then grows to WIDE_WINDOW_BYTES, so that a distant peer can send at the link's speed.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from roost.infra.rpc.buffer_budget import Transfer
from roost.infra.rpc.channels import WIDE_WINDOW_BYTES
from roost.infra.rpc.h2.messages import CompressedMessage, MessageReader
from roost.infra.rpc.receive_limit import ReceiveLimiter
from roost.infra.rpc.streams import Continuation

UNREAD_BYTES: Final = 64 * 1024
BULK_BYTES: Final = 32 * 1024  # a stream with a message of this size carries bulk data, not tokens
# Yield to the event loop after this many buffered messages. Otherwise 100 streams with unread tokens can block it for 3 s.
MAX_CONSECUTIVE_READS: Final = 64


class StreamControl(NamedTuple):
    """What an inbox does to its stream: let the peer send n more bytes, widen the window to n bytes, and end the call with a reason."""

    grant_window: Callable[[int], None]
    widen_window: Callable[[int], None]
    evict: Callable[[str], None]


class Inbox:
    """Buffers the received messages of one gRPC stream until `next()` reads them.

    As a fast path, the reader may set a `handler` callback, which gets the messages that arrive while `next()` is waiting. `next()` raises
    the callback's errors, and awaits any async function that the callback returns.
    """

    def __init__(self, reader: MessageReader, limiter: ReceiveLimiter, stream: StreamControl) -> None:
        self.is_complete = False
        self.handler: Callable[[bytes], Continuation | None] | None = None
        self._reader = reader
        self._limiter = limiter
        self._stream: StreamControl | None = stream  # None once closed, so that the call is freed without the garbage collector
        self._grant_window = stream.grant_window
        self._transfer: Transfer | None = None  # set once the window is wide
        self._messages: deque[bytes | CompressedMessage] = deque()
        self._unread = 0
        self._unacknowledged = 0
        self._consecutive_reads = 0
        self._slot: asyncio.Task[None] | None = None  # acquires a limiter slot for the large message being received
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wakeup: asyncio.Future[Continuation | None] | None = None

    def feed(self, data: bytes) -> None:
        """Split received bytes into gRPC messages, and deliver or queue each one. Raises TooLarge, NotGrpc."""
        self._unacknowledged += len(data)
        for message in self._reader.feed(data):
            self._release_slot(len(message))
            if self._messages or not self._deliver_directly(message):
                self._messages.append(message)
                self._unread += len(message)
        if self._reader.pending_size > UNREAD_BYTES and self._slot is None:
            self._slot = asyncio.get_running_loop().create_task(self._limiter.acquire())
            self._slot.add_done_callback(lambda _: self._update_window())
        self._update_window()
        if self._messages:
            self._wake_reader()

    def complete(self) -> None:
        """Mark the end of the stream."""
        self.is_complete = True
        self._wake_reader()

    def single_message(self) -> bytes | CompressedMessage | None:
        """Return the buffered message if there is exactly one and no partial message, else None."""
        return self._messages[0] if len(self._messages) == 1 and not self._reader.has_partial_message else None

    async def next(self) -> bytes | None:
        """Wait for the next message, or return None at the end of the stream. Raises TooLarge, NotGrpc."""
        self._consecutive_reads += 1
        if self._consecutive_reads > MAX_CONSECUTIVE_READS and self._messages:
            self._consecutive_reads = 1
            await asyncio.sleep(0)
        while not self._messages:
            if self.is_complete:
                return None
            self._consecutive_reads = 1
            loop = self._loop = self._loop or asyncio.get_running_loop()  # cached: the lookup makes a system call
            self._wakeup = loop.create_future()
            if (continuation := await self._wakeup) is not None:
                await continuation()
        message = self._messages.popleft()
        self._unread -= len(message)
        if self._unacknowledged or self._transfer is not None:
            self._update_window()
        return message if isinstance(message, bytes) else await self.decompress(message)

    async def decompress(self, message: CompressedMessage) -> bytes:
        """Decompress a message, under the server's limit on concurrent large messages. Raises TooLarge, NotGrpc."""
        await self._limiter.acquire()
        size_bytes = 0
        try:
            data = message.decompress()
            size_bytes = len(data)
        finally:
            self._limiter.release(size_bytes)
        return data

    def close(self) -> None:
        """Stop delivering this stream's messages, and release its slot in the limit on concurrent large messages."""
        self.handler = None
        self._stream = None
        self._release_slot()
        if self._transfer is not None:
            self._limiter.buffers.resize(self._transfer, 0)

    def _deliver_directly(self, message: bytes | CompressedMessage) -> bool:
        handler, wakeup = self.handler, self._wakeup
        if handler is None or wakeup is None or wakeup.done() or not isinstance(message, bytes):
            return False
        try:
            if (continuation := handler(message)) is not None and not wakeup.done():
                wakeup.set_result(continuation)
        except Exception as error:  # noqa: BLE001 - fail only this call, not the whole connection
            if not wakeup.done():
                wakeup.set_exception(error)
        return True

    def _update_window(self) -> None:
        may_receive = self._slot is None or self._slot.done()
        if self._unacknowledged and may_receive and self._unread <= UNREAD_BYTES:
            unacknowledged, self._unacknowledged = self._unacknowledged, 0
            self._grant_window(unacknowledged)
        if self._stream is None:
            return
        if self._transfer is None and may_receive and self._reader.pending_size >= BULK_BYTES and self._unread <= UNREAD_BYTES:
            self._transfer = Transfer(self._stream.evict)
            self._stream.widen_window(WIDE_WINDOW_BYTES)
        if self._transfer is not None:
            self._limiter.buffers.resize(self._transfer, self._unread + self._reader.buffered_bytes)

    def _release_slot(self, size_bytes: int = 0) -> None:
        if self._slot is not None:
            if self._slot.done():
                self._limiter.release(size_bytes)
            else:
                self._slot.cancel()
            self._slot = None

    def _wake_reader(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)
