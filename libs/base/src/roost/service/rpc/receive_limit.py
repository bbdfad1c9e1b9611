"""How many large requests are received at once. gRPC reads a request as soon as its call has begun, however many calls have."""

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

AT_ONCE: Final = 8  # 128 MiB where each is as large as a message may be, unpacked; a small one takes less than a millisecond
FEW: Final = 2  # while large ones come: those that are held already are counted, those that arrive are not
LARGE_BYTES: Final = 1024 * 1024
LONGEST_S: Final = 2.0  # of one that does not come, or comes slowly; after it the next is received as well


class ReceiveLimiter:
    """State: the receptions in progress, by the timers that end them, who waits to begin one, first come first, and how many may be in
    progress: few after a large one, one more after each that was small.
    """

    def __init__(self, at_once: int = AT_ONCE, longest_s: float = LONGEST_S) -> None:
        self._at_once = self._allowed = at_once
        self._longest_s = longest_s
        self._open: deque[asyncio.TimerHandle] = deque()
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def enter(self) -> None:
        """Returns when a reception may begin."""
        if len(self._open) >= self._allowed or self._waiting:
            turn = asyncio.get_running_loop().create_future()
            self._waiting.append(turn)
            try:
                await turn
            except asyncio.CancelledError:
                if turn.done() and not turn.cancelled():
                    self._close()  # its turn had come
                raise
        else:
            self._begin()

    def leave(self, size_bytes: int = 0) -> None:
        """A request of that size has arrived; which one does not matter, for they are only counted."""
        self._allowed = min(self._at_once, FEW if size_bytes >= LARGE_BYTES else self._allowed + 1)
        self._close()

    def _close(self) -> None:
        if self._open:
            self._open.popleft().cancel()
        self._let_in()

    def _begin(self) -> None:
        self._open.append(asyncio.get_running_loop().call_later(self._longest_s, self._expire))

    def _expire(self) -> None:
        """The oldest: timers all take equally long."""
        self._open.popleft()
        self._let_in()

    def _let_in(self) -> None:
        while self._waiting and len(self._open) < self._allowed:
            turn = self._waiting.popleft()
            if not turn.done():
                self._begin()
                turn.set_result(None)

    def __repr__(self) -> str:
        return f"<ReceptionGate {len(self._open)}/{self._allowed} being received, {len(self._waiting)} waiting>"


class ReceiveLimitInterceptor(WrappingInterceptor):
    """Receives the request of `methods` ("/package.Service/Method", one request a call) itself, through the gate.

    To gRPC such a method takes a stream, which is the same on the wire: of one that takes a single request it keeps the bytes, and the
    message, for as long as the call lasts. So a handler that needs its request no more can let go of it. The innermost: it changes what a
    handler is.
    """

    def __init__(self, gate: ReceiveLimiter | None, methods: Collection[str], others: ReceiveLimiter | None = None) -> None:
        """Without a gate what listens sees to it itself that few are received at once. `others` is for the other methods that take one
        request, where their senders could make them as long; None: those pass.
        """
        super().__init__()
        self._gate = gate
        self._methods = frozenset(methods)
        self._others = others

    def wrapped(self, method: str, handler: Handler[object, object]) -> Handler[object, object]:
        """As a method that takes a stream."""
        behaviour = behaviour_of(handler)
        if behaviour is None or handler.request_streaming or not (method in self._methods or self._others):
            return handler
        make = grpc.stream_stream_rpc_method_handler if handler.response_streaming else grpc.stream_unary_rpc_method_handler
        return make(self.around(method, behaviour), self.reading(method, handler), handler.response_serializer)

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        """The handler gets its request when it has arrived."""
        gate = self._gate_of(method)

        async def receiving(requests: object, context: Context) -> object:
            return await behaviour(await _only(cast("AsyncIterable[object]", requests), gate), context)

        return receiving

    def reading(self, method: str, handler: Handler[object, object]) -> Deserialize | None:
        """As before, and the gate hears that a request has arrived."""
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
    """Raises InvalidField for what is no message."""
    if gate is not None:
        await gate.enter()
    coming = cast("AsyncGenerator[object, None]", aiter(requests))
    try:
        return await anext(coming)
    except DecodeError:
        raise garbage() from None
    except StopAsyncIteration:
        raise InvalidField("message", "is missing: this method takes one") from None
    finally:
        await coming.aclose()  # it holds what it gave
