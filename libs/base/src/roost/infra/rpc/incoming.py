"""Decode the messages of a request stream into domain types."""

from collections.abc import AsyncIterable, Awaitable, Callable
from typing import cast

from google.protobuf.message import DecodeError

from roost.infra.rpc.streams import Continuation, malformed_message


class Incoming[T]:
    """Iterates over a stream's messages, decoded by `read`. Raises InvalidField for malformed bytes, and the errors of `read`."""

    def __init__[Wire](self, wires: AsyncIterable[Wire], read: Callable[[Wire], T]) -> None:
        self._next: Callable[[], Awaitable[object]] = aiter(wires).__anext__
        self._read = cast("Callable[[object], T]", read)
        self._set_handler: Callable[[Callable[[object], Continuation | None]], None] | None = getattr(wires, "set_message_handler", None)

    def __aiter__(self) -> Incoming[T]:
        return self

    async def __anext__(self) -> T:
        try:
            wire = await self._next()
        except DecodeError as error:
            raise malformed_message() from error
        return self._read(wire)

    async def each(self, handle: Callable[[T], Continuation | None]) -> None:
        """Call `handle` on each message until the stream ends. If it returns an async function, await that before the next message.

        The native server calls `handle` directly as bytes arrive, because waking a task would add 20% to the cost of a report. Errors from
        `handle` propagate.
        """
        if self._set_handler is not None:
            read = self._read
            self._set_handler(lambda wire: handle(read(wire)))
        async for message in self:
            if (continuation := handle(message)) is not None:
                await continuation()
