"""Buffer a call's unread messages, and apply HTTP/2 flow control.

The peer's window is replenished only while at most UNREAD_BYTES are unread. A larger message must first get a slot from the server's
ReceiveLimiter.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from roost.service.rpc.h2.messages import MessageReader, Packed
from roost.service.rpc.receive_limit import ReceiveLimiter
from roost.service.rpc.streams import Rest

UNREAD_BYTES: Final = 64 * 1024
# Yield to the event loop after this many buffered messages. Otherwise 100 streams with unread tokens can block it for 3 s.
IN_A_ROW: Final = 64


class Inbox:
    """The unread messages of one stream. `grant_window(n)` lets the peer send n more bytes.

    If `handler` is set, it directly receives the uncompressed messages that arrive while `next` is waiting. `next` then raises the
    handler's errors and awaits its continuation; messages that arrive meanwhile are buffered.
    """

    def __init__(self, reader: MessageReader, gate: ReceiveLimiter, give_room: Callable[[int], None]) -> None:
        self.is_complete = False
        self.taker: Callable[[bytes], Rest | None] | None = None
        self._reader = reader
        self._gate = gate
        self._give_room = give_room
        self._messages: deque[bytes | Packed] = deque()
        self._unread = 0
        self._owed = 0
        self._in_a_row = 0
        self._turn: asyncio.Task[None] | None = None  # acquires a limiter slot for the large message being received
        self._loop: asyncio.AbstractEventLoop | None = None
        self._news: asyncio.Future[Rest | None] | None = None

    def feed(self, data: bytes) -> None:
        """Process received bytes. Raises TooLarge, NotGrpc."""
        self._owed += len(data)
        for message in self._reader.feed(data):
            self._end_turn(len(message))
            if self._messages or not self._is_taken(message):
                self._messages.append(message)
                self._unread += len(message)
        if self._reader.awaited > UNREAD_BYTES and self._turn is None:
            self._turn = asyncio.get_running_loop().create_task(self._gate.enter())
            self._turn.add_done_callback(lambda _: self._settle())
        self._settle()
        if self._messages:
            self._tell()

    def complete(self) -> None:
        """Mark the end of the stream."""
        self.is_complete = True
        self._tell()

    def only(self) -> bytes | Packed | None:
        """Return the buffered message if there is exactly one and no partial message, else None."""
        return self._messages[0] if len(self._messages) == 1 and not self._reader.is_amid else None

    async def next(self) -> bytes | None:
        """Wait for the next message, or return None at the end of the stream. Raises TooLarge, NotGrpc."""
        self._in_a_row += 1
        if self._in_a_row > IN_A_ROW and self._messages:
            self._in_a_row = 1
            await asyncio.sleep(0)
        while not self._messages:
            if self.is_complete:
                return None
            self._in_a_row = 1
            loop = self._loop = self._loop or asyncio.get_running_loop()  # cached: the lookup makes a system call
            self._news = loop.create_future()
            if (rest := await self._news) is not None:
                await rest()
        message = self._messages.popleft()
        self._unread -= len(message)
        if self._owed:
            self._settle()
        return message if isinstance(message, bytes) else await self.unpacked(message)

    async def unpacked(self, message: Packed) -> bytes:
        """Decompress a message while holding a limiter slot, since the result may be large. Raises TooLarge, NotGrpc."""
        await self._gate.enter()
        size_bytes = 0
        try:
            whole = message.unpack()
            size_bytes = len(whole)
        finally:
            self._gate.leave(size_bytes)
        return whole

    def close(self) -> None:
        """Detach the handler and release the limiter slot."""
        self.taker = None
        self._end_turn()

    def _is_taken(self, message: bytes | Packed) -> bool:
        taker, news = self.taker, self._news
        if taker is None or news is None or news.done() or not isinstance(message, bytes):
            return False
        try:
            if (rest := taker(message)) is not None and not news.done():
                news.set_result(rest)
        except Exception as error:  # noqa: BLE001 - fail only this call, not the whole connection
            if not news.done():
                news.set_exception(error)
        return True

    def _settle(self) -> None:
        may_come = self._turn is None or self._turn.done()
        if self._owed and may_come and self._unread <= UNREAD_BYTES:
            owed, self._owed = self._owed, 0
            self._give_room(owed)

    def _end_turn(self, size_bytes: int = 0) -> None:
        if self._turn is not None:
            if self._turn.done():
                self._gate.leave(size_bytes)
            else:
                self._turn.cancel()
            self._turn = None

    def _tell(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)
