"""The native server's registry of methods, each wrapped in its interceptors."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import cast

import grpc

from roost.service.rpc.eager import is_prompt
from roost.service.rpc.interceptors import Behaviour, Handler, WrappingInterceptor, behaviour_of

Read = Callable[[bytes], object]
Write = Callable[[object], bytes]


@dataclass(frozen=True, slots=True)
class Method:
    """A callable RPC method. `is_eager` means that its handler starts without a task."""

    behaviour: Behaviour
    read: Read
    write: Write
    takes_many: bool
    answers_many: bool
    is_prompt: bool


class Methods:
    """Accepts servicers from generated code, like `grpc.aio.Server`. Wraps each method on its first call, and caches it."""

    def __init__(self, around: Sequence[WrappingInterceptor]) -> None:
        """`interceptors` are given outermost first, as in gRPC."""
        self._around = tuple(around)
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
            begins_at_once = is_prompt(handler.unary_unary)
            for interceptor in reversed(self._around):
                handler = interceptor.wrapped(name, handler)
            method = _method_of(handler, begins_at_once=begins_at_once)
            if method is not None:
                self._found[path] = method
        return method

    def _handler(self, name: str) -> Handler[object, object] | None:
        asked = _Asked(name)
        return next((cast("Handler[object, object]", found) for added in self._added if (found := added.service(asked)) is not None), None)


class _Asked(grpc.HandlerCallDetails):
    """The argument that gRPC's generic handlers need to look up a method."""

    def __init__(self, method: str) -> None:
        self.method = method
        self.invocation_metadata = ()


def _method_of(handler: Handler[object, object], *, begins_at_once: bool) -> Method | None:
    behaviour = behaviour_of(handler)
    if behaviour is None:
        return None
    return Method(
        behaviour,
        handler.request_deserializer or bytes,
        cast("Write", handler.response_serializer or bytes),
        takes_many=bool(handler.request_streaming),
        answers_many=bool(handler.response_streaming),
        is_prompt=begins_at_once,
    )
