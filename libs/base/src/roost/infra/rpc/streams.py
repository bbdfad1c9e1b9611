"""Helpers for streaming calls: per-call task groups, handling of disconnected peers, and graceful shutdown.

Stream handlers are coroutines that take a `write` function, not generators, because several tasks may write to one stream.
"""

import asyncio
import contextlib
import copy
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Protocol

from grpc import aio

from roost.cluster.errors import InvalidField, ServerStopping

Continuation = Callable[[], Awaitable[None]]
"""An async function that a message handler returns if it has to wait. Most handlers return None, which saves creating a coroutine."""


class Write[T](Protocol):
    """Sends one response and returns once the transport accepts it, which provides backpressure. Raises PeerGone."""

    def __call__(self, response: T, /) -> Awaitable[None]: ...


class PeerGone(Exception):
    """The other end of the stream has disconnected. This is not an error to report."""


class CallEnded(PeerGone, aio.InternalError):
    """The client has disconnected. Roost's own HTTP/2 server raises this; it is an `aio.InternalError` too, which grpcio would raise."""


class ResponseWriter[T](Protocol):
    """The part of a gRPC call context that writes responses."""

    async def send_initial_metadata(self, initial_metadata: tuple[()], /) -> None: ...
    async def write(self, message: T, /) -> None: ...


async def open_writer[T](call: ResponseWriter[T]) -> Write[T]:
    """Return a `write` function that serializes concurrent writes, as gRPC requires, and raises PeerGone on a broken call.

    Initial metadata is sent first. If it went with a `write` that was cancelled, grpc.aio would send it again and fail.
    """
    await call.send_initial_metadata(())
    if getattr(call, "allows_concurrent_writes", False):  # a native call, which also raises PeerGone itself
        return call.write
    lock = asyncio.Lock()

    async def write_locked(response: T) -> None:
        async with lock:
            try:
                await call.write(response)
            except aio.InternalError as error:
                raise PeerGone from error

    return write_locked


async def open_poster[T](call: ResponseWriter[T]) -> Callable[[T], Continuation | None]:
    """Return a synchronous function that sends one response on a gRPC stream. This saves an await per message.

    The function returns None once the response is sent. If sending has to wait, it returns an async function for the caller to run. The
    caller may reuse the message object immediately.
    """
    write = await open_writer(call)
    return getattr(call, "post", lambda response: partial(write, copy.copy(response)))


@contextlib.asynccontextmanager
async def stream_tasks() -> AsyncIterator[asyncio.TaskGroup]:
    """Open a TaskGroup for one call, in which PeerGone ends the call silently. Other errors propagate as an exception group."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
    except* PeerGone:
        pass


def malformed_message() -> InvalidField:
    """Return the error for a message that cannot be parsed."""
    return InvalidField("message", "cannot be parsed as this method's request type")


class StopSignal:
    """Set once at shutdown. Long-running calls wait on it, and end with ServerStopping."""

    def __init__(self, name: str) -> None:
        """`name` identifies the process in the error message, e.g. "the coordinator"."""
        self._name = name
        self._event = asyncio.Event()

    @property
    def is_set(self) -> bool:
        return self._event.is_set()

    def set(self) -> None:
        self._event.set()

    async def raise_when_set(self) -> None:
        """Wait until the server starts to shut down, then raise ServerStopping."""
        await self._event.wait()
        raise ServerStopping(self._name)
