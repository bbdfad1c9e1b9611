"""The requests of a call that has many, as its handler reads them: one after the other, or each as it comes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context

from roost.service.rpc.h2.inbox import Inbox
from roost.service.rpc.h2.messages import NotGrpc, TooLarge
from roost.service.rpc.h2.server.methods import Read
from roost.service.rpc.streams import Rest


class Requests:
    """`refuse` ends the call, where what came cannot be read."""

    def __init__(self, inbox: Inbox, read: Read, refuse: Callable[[TooLarge | NotGrpc], None]) -> None:
        self._inbox = inbox
        self._read = read
        self._refuse = refuse

    def __aiter__(self) -> Requests:
        return self

    async def __anext__(self) -> object:
        try:
            message = await self._inbox.next()
        except (TooLarge, NotGrpc) as error:
            self._refuse(error)
            await asyncio.sleep(0)  # which ends its handler
            message = None
        if message is None:
            raise StopAsyncIteration
        return self._read(message)

    def take_at_once(self, take: Callable[[object], Rest | None]) -> None:
        """From now on `take` gets those that come while the handler waits for the next; it sees the handler's context variables."""
        run, read = copy_context().run, self._read
        self._inbox.taker = lambda message: run(take, read(message))

    async def aclose(self) -> None:
        """As of gRPC's own, which is a generator. The inbox is closed with its call."""
