"""A channel for calls with many answers, in place of gRPC's own where much is received: what such a channel does of which callers here ask.

State: the connection in use, what is under way to have one, and how that went last. Invariants: at most one attempt at a time; calls that
have begun stay with their connection, also where its server parts with it, and later ones get another.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Final, TypeVar, cast

import grpc

from roost.service.auth.bearer_token import BearerToken
from roost.service.process.startup import CannotStart
from roost.service.rpc.channels import CONNECT_TIMEOUT_S
from roost.service.rpc.h2.client.call import NativeBidiStream, NativeResponseStream
from roost.service.rpc.h2.client.connection import ClientConnection
from roost.service.rpc.h2.headers import metadata_to_wire
from roost.service.tls import TlsFiles, checked, last_right

Request = TypeVar("Request")
Response = TypeVar("Response")
_IDLE: Final = grpc.ChannelConnectivity.IDLE
_CONNECTING: Final = grpc.ChannelConnectivity.CONNECTING
_READY: Final = grpc.ChannelConnectivity.READY
_FAILED: Final = grpc.ChannelConnectivity.TRANSIENT_FAILURE


def open_native_channel(target: str, *, tls: TlsFiles | None = None) -> grpc.aio.Channel:
    """To "HOST:PORT". Calls need a connection that is there: whoever makes one waits for that, and nothing is tried again.

    Raises CannotStart if a TLS file cannot be read.
    """
    return cast("grpc.aio.Channel", NativeChannel(target, tls))


class NativeChannel:
    """`get_state`, `wait_for_state_change`, `unary_stream`, `stream_stream` and `close` are as gRPC's own."""

    def __init__(self, target: str, tls: TlsFiles | None) -> None:
        self._target = target
        host, _, port = target.rpartition(":")
        self._host, self._port = host.strip("[]"), int(port)
        self._tls = tls
        self._context = None if tls is None else client_context(tls)
        self._token = None if tls is None or tls.token is None else BearerToken(tls.token)
        self._connection: ClientConnection | None = None
        self._connections: set[ClientConnection] = set()
        self._connecting: asyncio.Task[None] | None = None
        self._has_failed = False
        self._is_closed = False

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:  # noqa: FBT001, FBT002 - as gRPC's own
        """Whether a call can be made now; `try_to_connect` begins what it takes."""
        if self._is_closed:
            return grpc.ChannelConnectivity.SHUTDOWN
        if self._connection is not None:
            return _READY
        if self._connecting is not None:
            return _CONNECTING
        if self._has_failed:
            self._has_failed = False  # told once; whoever asks again has it tried again
            return _FAILED
        if try_to_connect:
            self._connecting = asyncio.get_running_loop().create_task(self._connect())
            return _CONNECTING
        return _IDLE

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Returns when an attempt to connect has come to its end."""
        if last_observed_state is _CONNECTING and self._connecting is not None:
            await asyncio.wait({self._connecting})

    def unary_stream(
        self,
        method: str,
        request_serializer: Callable[[Request], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,  # noqa: FBT001, FBT002 - generated code says it
    ) -> Callable[[Request], NativeResponseStream[Response]]:
        """What calls that method."""

        def call(request: Request, *, timeout: float | None = None) -> NativeResponseStream[Response]:
            message = request_serializer(request)
            connection, answers = self.begin(method, response_deserializer, timeout)
            connection.send(answers.stream_id, message, is_last=True)
            return answers

        return call

    def stream_stream(
        self,
        method: str,
        request_serializer: Callable[[Request], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,  # noqa: FBT001, FBT002 - generated code says it
    ) -> Callable[[], NativeBidiStream[Request, Response]]:
        """What calls that method; requests are written to the call."""

        def call(*, timeout: float | None = None) -> NativeBidiStream[Request, Response]:
            return NativeBidiStream(*self.begin(method, response_deserializer, timeout), request_serializer)

        return call

    def unary_unary(self, method: str, *_: object, **__: object) -> _NotHere:
        """Generated code wants one for every method, called or not."""
        return _NotHere(method)

    def begin(
        self, method: str, read: Callable[[bytes], Response], timeout_s: float | None
    ) -> tuple[ClientConnection, NativeResponseStream[Response]]:
        """A call that has no request yet, and where these go. Raises AioRpcError if there is no connection."""
        if self._connection is None:
            raise grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), f"{self._target} is not connected"
            )
        shown = () if self._token is None else metadata_to_wire(self._token.metadata())
        return self._connection, self._connection.begin(method, read, timeout_s, shown)

    def left(self, connection: ClientConnection) -> None:
        """It takes no new calls."""
        if self._connection is connection:
            self._connection = None

    def lost(self, connection: ClientConnection) -> None:
        """It is gone."""
        self.left(connection)
        self._connections.discard(connection)

    async def close(self, grace: float | None = None) -> None:
        """Ends the calls that are left."""
        del grace  # nobody here gives any
        self._is_closed = True
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait({self._connecting})
        for connection in list(self._connections):
            connection.close()

    async def _connect(self) -> None:
        context = self._renewed_context()
        connection = ClientConnection(self, self._target, "http" if context is None else "https")
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().create_connection(lambda: connection, self._host, self._port, ssl=context)
                self._connections.add(connection)
                await connection.greeted
            self._connection = connection
        except (OSError, UnicodeError):  # timeouts and refused certificates are of the former; the latter: no host has such a name
            self._has_failed = True
            if connection in self._connections:
                connection.close()
        finally:
            self._connecting = None

    def _renewed_context(self) -> ssl.SSLContext | None:
        """By the files as they are now: each connection lasts for minutes, and the channel for longer than a certificate."""
        if self._tls is not None:
            self._context = client_context(self._tls)
        return self._context

    def __repr__(self) -> str:
        return f"<NativeChannel {self._target} {self.get_state().name}>"


class _NotHere:
    def __init__(self, method: str) -> None:
        self._method = method

    def __call__(self, *_: object, **__: object) -> None:
        raise NotImplementedError(f"{self._method} is called over gRPC's own channel")


@last_right
def client_context(tls: TlsFiles) -> ssl.SSLContext:
    """For connections to servers. Raises CannotStart."""
    _, certificate, authority = checked(tls)
    context = ssl.create_default_context(cadata=None if authority is None else authority.decode("ascii", "replace"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # from Python 3.13 on it refuses authorities that gRPC's own channel trusts
    context.set_alpn_protocols(["h2"])
    if certificate is not None and tls.certificate is not None:
        try:
            context.load_cert_chain(tls.certificate, tls.key)
        except ssl.SSLError as error:  # they were a pair a moment ago
            raise CannotStart(f"TLS certificate {tls.certificate} and key {tls.key} are being replaced: {error}") from error
    return context
