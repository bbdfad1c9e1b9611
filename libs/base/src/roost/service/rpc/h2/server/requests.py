"""Expose the requests of a client-streaming call, as an async iterator or through a callback."""

import asyncio
from collections.abc import Callable
from contextvars import copy_context

from roost.service.rpc.h2.inbox import Inbox
from roost.service.rpc.h2.messages import NotGrpc, TooLarge
from roost.service.rpc.h2.server.methods import Read
from roost.service.rpc.streams import Continuation


class Requests:
    """The request stream of one call. `reject` ends the call if a message is oversized or malformed."""

    def __init__(self, inbox: Inbox, read: Read, reject: Callable[[TooLarge | NotGrpc], None]) -> None:
        self._inbox = inbox
        self._read = read
        self._reject = reject

    def __aiter__(self) -> Requests:
        return self

    async def __anext__(self) -> object:
        try:
            message = await self._inbox.next()
        except (TooLarge, NotGrpc) as error:
            self._reject(error)
            await asyncio.sleep(0)  # lets the cancellation reach the handler
            message = None
        if message is None:
            raise StopAsyncIteration
        return self._read(message)

    def set_message_handler(self, handle: Callable[[object], Continuation | None]) -> None:
        """Call `handle` on each message as it arrives, to avoid waking the RPC handler's task. It runs with that task's contextvars."""
        run, read = copy_context().run, self._read
        self._inbox.handler = lambda message: run(handle, read(message))

    async def aclose(self) -> None:
        """Do nothing. This method exists because callers also use grpcio's request iterator, which must be closed."""
