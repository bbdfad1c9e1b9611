"""Read a large request under the server's `ReceiveLimiter`, and show its caller meanwhile that the server is alive."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterable, Collection, Mapping
from typing import Final, cast

import grpc
from google.protobuf.message import DecodeError

from roost.cluster.errors import InvalidField
from roost.service.rpc.channels import HEARTBEATS_KEY
from roost.service.rpc.interceptors import Behaviour, Context, Deserialize, Handler, WrappingInterceptor, behaviour_of
from roost.service.rpc.receive_limit import ReceiveLimiter
from roost.service.rpc.streams import CallEnded, malformed_message

HEARTBEAT_S: Final = 1.0


class ReceiveLimitInterceptor(WrappingInterceptor):
    """Bounds memory by limiting how many requests to `methods` ("/package.Service/Method") are read from the network at once.

    Each method is registered as client-streaming, which is identical on the wire. gRPC keeps a unary request in memory for the whole call;
    this way the handler can release it early. Must be the innermost interceptor, because it changes the handler's type.
    """

    def __init__(
        self,
        limiter: ReceiveLimiter | None,
        methods: Collection[str],
        others: ReceiveLimiter | None = None,
        heartbeats: Mapping[str, object] | None = None,
    ) -> None:
        """Limit concurrent request uploads: `limiter` covers `methods`, and `others` covers all other unary-request methods.

        `limiter` is None if the server enforces that limit itself. `heartbeats` has, by method, a response to send every second while
        the request is arriving, so that its caller does not take a slow upload for a silent server.
        """
        super().__init__()
        self._limiter = limiter
        self._methods = frozenset(methods)
        self._others = others
        self._heartbeats = heartbeats or {}

    def wrap_handler(self, method: str, handler: Handler[object, object]) -> Handler[object, object]:
        """Turn a unary-request handler into a client-streaming one, so that the limiter controls when its request is read."""
        behaviour = behaviour_of(handler)
        if behaviour is None or handler.request_streaming or not (method in self._methods or self._others):
            return handler
        make = grpc.stream_stream_rpc_method_handler if handler.response_streaming else grpc.stream_unary_rpc_method_handler
        return make(self.around(method, behaviour), self.deserializer(method, handler), handler.response_serializer)

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        """Receive the request through the limiter, then call the handler."""
        limiter = self._limiter_for(method)
        heartbeat = self._heartbeats.get(method)

        async def receive(requests: AsyncIterable[object], context: Context) -> object:
            if heartbeat is None:
                return await _receive_single(requests, limiter)
            heartbeats = _Heartbeats(heartbeat, context)
            try:
                request = await _receive_single(requests, limiter)
            finally:
                heartbeats.stop()
            if heartbeats.writing is not None:  # grpcio allows one write at a time
                await heartbeats.writing
            return request

        async def receiving(requests: object, context: Context) -> object:
            return await behaviour(await receive(cast("AsyncIterable[object]", requests), context), context)

        return receiving

    def deserializer(self, method: str, handler: Handler[object, object]) -> Deserialize | None:
        """Return a request deserializer that also tells the limiter that the request has arrived, so that the next can be read."""
        read, limiter = super().deserializer(method, handler), self._limiter_for(method)
        if limiter is None:
            return read

        def read_and_release(data: bytes) -> object:
            limiter.release(len(data))
            return data if read is None else read(data)

        return read_and_release

    def _limiter_for(self, method: str) -> ReceiveLimiter | None:
        return self._limiter if method in self._methods else self._others


class _Heartbeats:
    """Writes one response every HEARTBEAT_S until `stop`, if the caller has asked for that. Most requests cost only a timer."""

    def __init__(self, response: object, context: Context) -> None:
        self.writing: asyncio.Task[None] | None = None
        self._response = response
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(HEARTBEAT_S, self._beat)

    def stop(self) -> None:
        self._timer.cancel()

    def _beat(self) -> None:
        if all(key != HEARTBEATS_KEY for key, _ in self._context.invocation_metadata() or ()):  # it may not expect one
            return
        if self.writing is None or self.writing.done():
            self.writing = self._loop.create_task(self._write())
        self._timer = self._loop.call_later(HEARTBEAT_S, self._beat)

    async def _write(self) -> None:
        with contextlib.suppress(CallEnded, grpc.aio.BaseError, asyncio.InvalidStateError):  # the read reports the call's end
            await self._context.write(self._response)


async def _receive_single(requests: AsyncIterable[object], limiter: ReceiveLimiter | None) -> object:
    """Receive a stream's single request. Raises InvalidField if it is missing or malformed."""
    if limiter is not None:
        await limiter.acquire()
    messages = cast("AsyncGenerator[object]", aiter(requests))
    try:
        return await anext(messages)
    except DecodeError:
        raise malformed_message() from None
    except StopAsyncIteration:
        raise InvalidField("message", "is missing: this method requires one request message") from None
    finally:
        await messages.aclose()  # the generator keeps a reference to the message
