"""The methods of Roost's own gRPC server, each wrapped in the server's interceptors, and the request streams that they read."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from typing import cast

import grpc

from roost.infra.rpc.eager import is_eager
from roost.infra.rpc.h2.inbox import Inbox
from roost.infra.rpc.h2.messages import NotGrpc, TooLarge
from roost.infra.rpc.interceptors import Behaviour, Handler, WrappingInterceptor, behaviour_of
from roost.infra.rpc.streams import Continuation

Read = Callable[[bytes], object]
Write = Callable[[object], bytes]


@dataclass(frozen=True, slots=True)
class Method:
    """A registered RPC method. `is_eager` means that its handler is started inline, without creating an asyncio task."""

    behaviour: Behaviour
    read: Read
    write: Write
    is_client_streaming: bool
    is_server_streaming: bool
    is_eager: bool


class Methods:
    """The server's RPC methods. Generated `add_*_to_server` code fills it. A method gets its interceptors on first use, and is cached."""

    def __init__(self, interceptors: Sequence[WrappingInterceptor]) -> None:
        """`interceptors` are given outermost first, as in gRPC."""
        self._interceptors = tuple(interceptors)
        self._added: list[grpc.GenericRpcHandler] = []
        self._found: dict[bytes, Method] = {}

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Register the handlers of a service."""
        self._added.extend(handlers)

    def add_registered_method_handlers(self, service: str, handlers: object) -> None:
        """Do nothing: generated code also registers the same handlers through `add_generic_rpc_handlers`."""

    def find(self, path: bytes) -> Method | None:
        """Return the method at "/package.Service/Method", or None."""
        method = self._found.get(path)
        if method is None and (handler := self._handler(name := path.decode("latin-1"))) is not None:
            starts_eagerly = is_eager(handler.unary_unary)
            for interceptor in reversed(self._interceptors):
                handler = interceptor.wrap_handler(name, handler)
            method = _method_of(handler, starts_eagerly=starts_eagerly)
            if method is not None:
                self._found[path] = method
        return method

    def _handler(self, name: str) -> Handler[object, object] | None:
        details = _MethodLookup(name)
        return next(
            (cast("Handler[object, object]", found) for added in self._added if (found := added.service(details)) is not None), None
        )


class _MethodLookup(grpc.HandlerCallDetails):
    """The argument that gRPC's generic handlers need to look up a method."""

    def __init__(self, method: str) -> None:
        self.method = method
        self.invocation_metadata = ()


def _method_of(handler: Handler[object, object], *, starts_eagerly: bool) -> Method | None:
    behaviour = behaviour_of(handler)
    if behaviour is None:
        return None
    return Method(
        behaviour,
        handler.request_deserializer or bytes,
        cast("Write", handler.response_serializer or bytes),
        is_client_streaming=bool(handler.request_streaming),
        is_server_streaming=bool(handler.response_streaming),
        is_eager=starts_eagerly,
    )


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
