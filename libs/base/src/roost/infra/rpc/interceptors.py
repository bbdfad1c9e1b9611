"""Server interceptors that map errors to gRPC statuses, record call metrics, and read large requests under a `ReceiveLimiter`.

A handler is wrapped once, on its method's first call; after that an interceptor costs 1 dictionary lookup. The wrapper writes streaming
responses itself, so that a handler's generator is closed as soon as the call ends.
"""

import asyncio
import contextlib
import inspect
import secrets
import time
from abc import abstractmethod
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing
from typing import Final, cast

import grpc
from google.protobuf.message import DecodeError
from google.rpc import status_pb2

from roost.cluster.errors import InvalidField, RoostError
from roost.infra.errors import internal_status, status_of, to_rpc_status, to_trailers
from roost.infra.process.request_memory import clear_tracebacks
from roost.infra.rpc.channels import HEARTBEATS_KEY
from roost.infra.rpc.receive_limit import ReceiveLimiter
from roost.infra.rpc.streams import CallEnded, malformed_message
from roost.infra.telemetry.logs import Logger
from roost.infra.telemetry.metrics import GrpcMetrics

type Context = grpc.aio.ServicerContext[object, object]
Behaviour = Callable[[object, Context], Awaitable[object]]
Generating = Callable[[object, Context], AsyncGenerator[object]]
Deserialize = Callable[[bytes], object]
type Handler[Request, Response] = grpc.RpcMethodHandler[Request, Response]

_HANDLER_FACTORIES: Final = {
    (False, False): ("unary_unary", grpc.unary_unary_rpc_method_handler),
    (False, True): ("unary_stream", grpc.unary_stream_rpc_method_handler),
    (True, False): ("stream_unary", grpc.stream_unary_rpc_method_handler),
    (True, True): ("stream_stream", grpc.stream_stream_rpc_method_handler),
}
_UNREADABLE: Final = object()  # stands in for a request that could not be parsed
_RETURNS_AWAITABLE: Final = "returns_awaitable"
_CODE_NAMES: Final = {code.value[0]: code.name for code in grpc.StatusCode}
HEARTBEAT_S: Final = 1.0


def returns_awaitable(behaviour: Behaviour) -> Behaviour:
    """Mark a plain function that returns an awaitable as an async RPC handler, which saves creating a coroutine per call.

    Only other interceptors recognize the mark, so the outermost interceptor must not use it.
    """
    vars(behaviour)[_RETURNS_AWAITABLE] = True
    return behaviour


class WrappingInterceptor(grpc.aio.ServerInterceptor):
    """Base class for interceptors that wrap each RPC handler once and cache the result, one entry per registered method."""

    def __init__(self) -> None:
        self._wrapped: dict[str, Handler[object, object]] = {}

    async def intercept_service[Request, Response](
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler[Request, Response] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler[Request, Response] | None:
        """Return the wrapped handler, or None for an unknown method, which gRPC reports as UNIMPLEMENTED."""
        method = handler_call_details.method
        wrapped = self._wrapped.get(method)
        if wrapped is None:
            found = await continuation(handler_call_details)
            if found is None:
                return None
            wrapped = self._wrapped[method] = self.wrap_handler(method, cast("Handler[object, object]", found))
        return cast("Handler[Request, Response]", wrapped)

    @abstractmethod
    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        """Wrap the RPC handler function `behaviour` with this interceptor's logic. `method` is "/package.Service/Method"."""

    def deserializer(self, method: str, handler: Handler[object, object]) -> Deserialize | None:  # noqa: ARG002 - subclasses use it
        """Return the request deserializer for the wrapped handler."""
        return handler.request_deserializer

    def wrap_handler(self, method: str, handler: Handler[object, object]) -> Handler[object, object]:
        """Return the wrapped handler. Synchronous handlers are returned unchanged."""
        _, make = _HANDLER_FACTORIES[bool(handler.request_streaming), bool(handler.response_streaming)]
        behaviour = behaviour_of(handler)
        if behaviour is None:
            return handler
        return make(self.around(method, behaviour), self.deserializer(method, handler), handler.response_serializer)


def behaviour_of(handler: Handler[object, object]) -> Behaviour | None:
    """Normalize a coroutine or async generator handler to a coroutine function. Return None for a synchronous handler."""
    attribute, _ = _HANDLER_FACTORIES[bool(handler.request_streaming), bool(handler.response_streaming)]
    behaviour: Behaviour | Generating = getattr(handler, attribute)
    if inspect.iscoroutinefunction(behaviour) or hasattr(behaviour, _RETURNS_AWAITABLE):
        return cast("Behaviour", behaviour)
    if not inspect.isasyncgenfunction(behaviour):
        return None
    generate = cast("Generating", behaviour)

    async def write_all(request: object, context: Context) -> None:
        async with aclosing(generate(request, context)) as responses:
            async for response in responses:
                await context.write(response)

    return write_all


class ErrorInterceptor(WrappingInterceptor):
    """Maps a RoostError to its gRPC status. Any other exception is logged with its traceback and returned as INTERNAL.

    An exception group of only RoostErrors counts as its first error. A malformed request gets INVALID_ARGUMENT; gRPC itself would log a
    traceback and return UNKNOWN.
    """

    def __init__(self, log: Logger) -> None:
        super().__init__()
        self._log = log

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        async def guarded(request: object, context: Context) -> object:
            if request is _UNREADABLE:
                await _reject(context, malformed_message())
            try:
                return await behaviour(request, context)
            except asyncio.CancelledError, grpc.aio.AbortError:
                raise
            except grpc.aio.InternalError as error:  # the write failed because the peer is gone: treat as cancelled
                raise asyncio.CancelledError from error
            except Exception as error:
                await self._end(method, error, context)
                raise

        return guarded

    def deserializer(self, method: str, handler: Handler[object, object]) -> Deserialize | None:
        """Return a request deserializer that catches parse errors, so that a malformed unary request gets INVALID_ARGUMENT."""
        read = super().deserializer(method, handler)
        if read is None or handler.request_streaming:
            return read

        def read_or_mark(data: bytes) -> object:
            try:
                return read(data)
            except DecodeError:
                return _UNREADABLE

        return read_or_mark

    async def _end(self, method: str, error: Exception, context: Context) -> None:
        rejection = _find_rejection(error)
        if rejection is not None:
            await _reject(context, rejection)
        if context.cancelled():
            self._log.debug("call_failed_after_cancellation", method=method, error=repr(error))
            raise asyncio.CancelledError from error
        error_id = secrets.token_hex(4)
        self._log.error("call_failed", method=method, error_id=error_id, exc_info=error)
        await _abort(context, grpc.StatusCode.INTERNAL, internal_status(error_id))


def _find_rejection(error: BaseException) -> RoostError | None:
    if isinstance(error, RoostError):
        return error
    if isinstance(error, ExceptionGroup):
        rejections = [_find_rejection(inner) for inner in error.exceptions]
        return rejections[0] if all(rejections) else None
    return None


async def _reject(context: Context, rejection: RoostError) -> None:
    await _abort(context, status_of(rejection), to_rpc_status(rejection))


async def _abort(context: Context, code: grpc.StatusCode, status: status_pb2.Status) -> None:
    await context.abort(code, status.message, to_trailers(status))


class MetricsInterceptor(WrappingInterceptor):
    """Records each call's status code and duration. Must be the outermost interceptor, to see the code that the client sees."""

    def __init__(self, metrics: GrpcMetrics) -> None:
        super().__init__()
        self._metrics = metrics

    def around(self, method: str, behaviour: Behaviour) -> Behaviour:
        service, _, name = method.removeprefix("/").rpartition("/")
        metrics = self._metrics.method(service, name)

        async def counted(request: object, context: Context) -> object:
            started = time.perf_counter()
            code = "UNKNOWN"  # gRPC's code for an unhandled exception
            try:
                response = await behaviour(request, context)
                code = "OK"
            except asyncio.CancelledError:
                code = _cancellation_code(context)
                raise
            except grpc.aio.AbortError as ended:
                clear_tracebacks(ended)
                del request
                raise
            finally:
                metrics.record_call(_explicit_code(context) or code, time.perf_counter() - started)
            return response

        return counted


def _cancellation_code(context: Context) -> str:
    remaining_s = cast("float | None", context.time_remaining())
    return "DEADLINE_EXCEEDED" if remaining_s is not None and remaining_s <= 0 else "CANCELLED"


def _explicit_code(context: Context) -> str | None:
    """Return the name of the status code that the handler set, or None."""
    code: object = context.code()  # may be None or an int, despite gRPC's type hints
    if code is None:
        return None
    return code.name if isinstance(code, grpc.StatusCode) else _CODE_NAMES.get(cast("int", code))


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
