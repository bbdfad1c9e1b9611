"""The messages of a call that its handler has not read yet, and how much more its peer may send.

State: whole messages in order, the part of one that is still coming, and the bytes for which the peer has got no room back. Invariants:
room is given back only while few bytes wait to be read; a message that is larger than that waits for its turn among all large ones of the
server.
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
# Messages that are read without a wait before others have their turn. A hundred streams with all their unread tokens take three seconds.
IN_A_ROW: Final = 64


class Inbox:
    """`give_room(n)` lets the peer send n bytes more.

    `taker`, where there is one, gets in `next`'s place the messages that come while that waits and are not packed. `next` raises what it
    raises, and awaits the rest that it leaves; what comes meanwhile waits here.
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
        self._turn: asyncio.Task[None] | None = None  # of the large message that is coming
        self._loop: asyncio.AbstractEventLoop | None = None
        self._news: asyncio.Future[Rest | None] | None = None

    def feed(self, data: bytes) -> None:
        """More of the stream has come. Raises TooLarge, NotGrpc."""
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
        """No more will come."""
        self.is_complete = True
        self._tell()

    def only(self) -> bytes | Packed | None:
        """The message of a stream that has exactly one, None if this is no such stream."""
        return self._messages[0] if len(self._messages) == 1 and not self._reader.is_amid else None

    async def next(self) -> bytes | None:
        """None after the last one. Raises TooLarge, NotGrpc."""
        self._in_a_row += 1
        if self._in_a_row > IN_A_ROW and self._messages:
            self._in_a_row = 1
            await asyncio.sleep(0)
        while not self._messages:
            if self.is_complete:
                return None
            self._in_a_row = 1
            loop = self._loop = self._loop or asyncio.get_running_loop()  # to ask for it is a call of the system
            self._news = loop.create_future()
            if (rest := await self._news) is not None:
                await rest()
        message = self._messages.popleft()
        self._unread -= len(message)
        if self._owed:
            self._settle()
        return message if isinstance(message, bytes) else await self.unpacked(message)

    async def unpacked(self, message: Packed) -> bytes:
        """When it is its turn among all that are large, which it may be. Raises TooLarge, NotGrpc."""
        await self._gate.enter()
        size_bytes = 0
        try:
            whole = message.unpack()
            size_bytes = len(whole)
        finally:
            self._gate.leave(size_bytes)
        return whole

    def close(self) -> None:
        """Nobody reads any more."""
        self.taker = None
        self._end_turn()

    def _is_taken(self, message: bytes | Packed) -> bool:
        taker, news = self.taker, self._news
        if taker is None or news is None or news.done() or not isinstance(message, bytes):
            return False
        try:
            if (rest := taker(message)) is not None and not news.done():
                news.set_result(rest)
        except Exception as error:  # noqa: BLE001 - its handler's affair, not that of the connection and its other calls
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
