"""Limit how many large requests are received concurrently. By default, gRPC reads every request as soon as its call starts."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, Collection
from typing import Final, cast

import grpc
from google.protobuf.message import DecodeError

from roost.cluster.errors import InvalidField
from roost.service.rpc.interceptors import Behaviour, Context, Deserialize, Handler, WrappingInterceptor, behaviour_of
from roost.service.rpc.streams import garbage

AT_ONCE: Final = 8  # 128 MiB if all have the maximum size; a small request takes under 1 ms
FEW: Final = 2  # limit while large requests arrive, because `request_memory` counts a request only once it is received
LARGE_BYTES: Final = 1024 * 1024
LONGEST_S: Final = 2.0  # a slow or stalled request releases its slot after this time


class ReceiveLimiter:
    """A FIFO semaphore for receiving requests, whose slots expire after a timeout.

    The limit drops to LARGE_CONCURRENCY after a large request, and grows by 1 after each small one.
    """

    def __init__(self, at_once: int = AT_ONCE, longest_s: float = LONGEST_S) -> None:
        self._at_once = self._allowed = at_once
        self._longest_s = longest_s
        self._open: deque[asyncio.TimerHandle] = deque()
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def enter(self) -> None:
        """Wait for a slot to receive a request."""
        if len(self._open) >= self._allowed or self._waiting:
            turn = asyncio.get_running_loop().create_future()
            self._waiting.append(turn)
            try:
                await turn
            except asyncio.CancelledError:
                if turn.done() and not turn.cancelled():
                    self._close()  # release the slot that was just granted
                raise
        else:
            self._begin()

    def leave(self, size_bytes: int = 0) -> None:
        """Release a slot after a request of `size_bytes` has arrived. Slots are interchangeable."""
        self._allowed = min(self._at_once, FEW if size_bytes >= LARGE_BYTES else self._allowed + 1)
        self._close()

    def _close(self) -> None:
        if self._open:
            self._open.popleft().cancel()
        self._let_in()

    def _begin(self) -> None:
        self._open.append(asyncio.get_running_loop().call_later(self._longest_s, self._expire))

    def _expire(self) -> None:
        """Release the oldest slot. All slots have the same timeout, so it is the one that expired."""
        self._open.popleft()
        self._let_in()

    def _let_in(self) -> None:
        while self._waiting and len(self._open) < self._allowed:
            turn = self._waiting.popleft()
            if not turn.done():
                self._begin()
                turn.set_result(None)

    def __repr__(self) -> str:
        return f"<ReceiveLimiter {len(self._open)}/{self._allowed} being received, {len(self._waiting)} waiting>"


class ReceiveLimitInterceptor(WrappingInterceptor):
    """Receives the requests of the unary-request `methods` ("/package.Service/Method") through a ReceiveLimiter.

    Each method is registered as client-streaming, which is identical on the wire. gRPC keeps a unary request in memory for the whole call;
    this way the handler can release it early. Must be the innermost interceptor, because it changes the handler's type.
    """

    def __init__(self, gate: ReceiveLimiter | None, methods: Collection[str], others: ReceiveLimiter | None = None) -> None:
        """Pass `limiter=None` if the listener limits receiving itself. `others` limits the remaining unary-request methods, if given."""
        super().__init__()
        self._gate = gate
        self._methods = frozenset(methods)
        self._others = others

    def wrapped(self, method: str, handler: Handler[object, object]) -> Handler[object, object]:
        """Re-register a unary-request handler as a client-streaming one."""
        behaviour = behaviour_of(handler)
        if behaviour is None or handler.request_streaming or not (method in self._methods or self._others):
            return handler
        make = grpc.stream_stream_rpc_method_handler if handler.response_streaming else grpc.stream_unary_rpc_method_handler
        return make(self.around(method, behaviour), self.reading(method, handler), handler.response_serializer)

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        """Receive the request through the limiter, then call the handler."""
        gate = self._gate_of(method)

        async def receiving(requests: object, context: Context) -> object:
            return await behaviour(await _only(cast("AsyncIterable[object]", requests), gate), context)

        return receiving

    def reading(self, method: str, handler: Handler[object, object]) -> Deserialize | None:
        """Return a deserializer that also releases the limiter's slot."""
        read, gate = super().reading(method, handler), self._gate_of(method)
        if gate is None:
            return read

        def read_and_leave(data: bytes) -> object:
            gate.leave(len(data))
            return data if read is None else read(data)

        return read_and_leave

    def _gate_of(self, method: str) -> ReceiveLimiter | None:
        return self._gate if method in self._methods else self._others


async def _only(requests: AsyncIterable[object], gate: ReceiveLimiter | None) -> object:
    """Receive a stream's single request. Raises InvalidField if it is missing or malformed."""
    if gate is not None:
        await gate.enter()
    coming = cast("AsyncGenerator[object, None]", aiter(requests))
    try:
        return await anext(coming)
    except DecodeError:
        raise garbage() from None
    except StopAsyncIteration:
        raise InvalidField("message", "is missing: this method requires one request message") from None
    finally:
        await coming.aclose()  # the generator keeps a reference to the message
