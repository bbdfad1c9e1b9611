"""Which methods a server has, each with all that happens around it."""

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
    """One that can be called. `takes_many` and `answers_many`: it reads, or writes, a stream. `is_prompt`: its first step needs no task."""

    behaviour: Behaviour
    read: Read
    write: Write
    takes_many: bool
    answers_many: bool
    is_prompt: bool


class Methods:
    """Where generated code adds servicers, as it does to gRPC's own server. State: the methods that were called, wrapped once.

    Only methods that exist get there, so it is as bounded as they are.
    """

    def __init__(self, around: Sequence[WrappingInterceptor]) -> None:
        """`around`: the outermost first, as gRPC has them."""
        self._around = tuple(around)
        self._added: list[grpc.GenericRpcHandler] = []
        self._found: dict[bytes, Method] = {}

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """One service, by its name."""
        self._added.extend(handlers)

    def add_registered_method_handlers(self, service: str, handlers: object) -> None:
        """The same once more, for servers that look up by other means."""

    def find(self, path: bytes) -> Method | None:
        """By "/package.Service/Method"; None if there is none."""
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
    """How gRPC's handlers are asked for a method."""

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
