"""What comes on a stream, as its handler wants it: no wire types, and bytes that are no message are their sender's mistake."""

from __future__ import annotations

from collections.abc import AsyncIterable, Awaitable, Callable
from typing import Generic, TypeVar, cast

from google.protobuf.message import DecodeError

from roost.service.rpc.streams import Rest, garbage

Wire = TypeVar("Wire")
T = TypeVar("T")


class Incoming(Generic[T]):
    """The messages of one stream, each as `read` makes it. Reading raises InvalidField, and what `read` raises."""

    def __init__(self, wires: AsyncIterable[Wire], read: Callable[[Wire], T]) -> None:
        self._next: Callable[[], Awaitable[object]] = aiter(wires).__anext__
        self._read = cast("Callable[[object], T]", read)
        self._at_once: Callable[[Callable[[object], Rest | None]], None] | None = getattr(wires, "take_at_once", None)

    def __aiter__(self) -> Incoming[T]:
        return self

    async def __anext__(self) -> T:
        try:
            wire = await self._next()
        except DecodeError as error:
            raise garbage() from error
        return self._read(wire)

    async def each(self, take: Callable[[T], Rest | None]) -> None:
        """Gives `take` all that are left, each when the rest of the one before is done, and returns after the last. Raises what it raises.

        Behind the native front a message is taken as its bytes come: to wake a task for it costs a fifth of a report.
        """
        if self._at_once is not None:
            read = self._read
            self._at_once(lambda wire: take(read(wire)))
        async for message in self:
            if (rest := take(message)) is not None:
                await rest()
