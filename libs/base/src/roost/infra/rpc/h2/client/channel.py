"""A replacement for grpcio's channel, for high-volume streaming calls.

At most 1 connection attempt runs at a time. After a GOAWAY, running calls stay on their connection and new calls use a new one.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from typing import Final, cast

import grpc

from roost.infra.auth.bearer_token import BearerToken
from roost.infra.auth.revocations import revoked_by
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.channels import CONNECT_TIMEOUT_S
from roost.infra.rpc.h2.client.call import NativeBidiStream, NativeResponseStream
from roost.infra.rpc.h2.client.connection import ClientConnection
from roost.infra.rpc.h2.messages import Metadata, metadata_to_wire
from roost.infra.tls import TlsFiles, keep_last_good, read_validated

_IDLE: Final = grpc.ChannelConnectivity.IDLE
_CONNECTING: Final = grpc.ChannelConnectivity.CONNECTING
_READY: Final = grpc.ChannelConnectivity.READY
_FAILED: Final = grpc.ChannelConnectivity.TRANSIENT_FAILURE


def open_native_channel(target: str, *, tls: TlsFiles | None = None) -> grpc.aio.Channel:
    """Open a channel to "HOST:PORT". Wait until it is READY before making a call; calls are never retried.

    Raises CannotStart if a TLS file cannot be read.
    """
    return cast("grpc.aio.Channel", NativeChannel(target, tls))


class NativeChannel:
    """Implements `get_state`, `wait_for_state_change`, `close` and all calls but client-streaming ones of `grpc.aio.Channel`.

    `connection` takes the new calls. A channel that is given its connections by `adopt` must not be asked to connect.
    """

    def __init__(self, target: str, tls: TlsFiles | None) -> None:
        self._target = target
        host, _, port = target.rpartition(":")
        self._host, self._port = host.strip("[]"), int(port)
        self._tls = tls
        if tls is not None:
            client_context(tls)  # fail early on unusable files
        self._revoked = None if tls is None else revoked_by(tls.authority)
        self._token = None if tls is None or tls.token is None else BearerToken(tls.token)
        self.connection: ClientConnection | None = None
        self._connections: set[ClientConnection] = set()
        self._connecting: asyncio.Task[None] | None = None
        self._has_failed = False
        self._is_closed = False

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:  # noqa: FBT001, FBT002 - grpcio's signature
        """Return the connectivity state. With `try_to_connect`, an idle channel starts connecting."""
        if self._is_closed:
            return grpc.ChannelConnectivity.SHUTDOWN
        if self.connection is not None:
            return _READY
        if self._connecting is not None:
            return _CONNECTING
        if self._has_failed:
            self._has_failed = False  # report the failure once, so that the next call can reconnect
            return _FAILED
        if try_to_connect:
            self._connecting = asyncio.get_running_loop().create_task(self._connect())
            return _CONNECTING
        return _IDLE

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        """Wait for the current connection attempt, if any, to finish."""
        if last_observed_state is _CONNECTING and self._connecting is not None:
            await asyncio.wait({self._connecting})

    def unary_stream[Request, Response](
        self,
        method: str,
        request_serializer: Callable[[Request], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,  # noqa: FBT001, FBT002 - generated code passes it
    ) -> Callable[[Request], NativeResponseStream[Response]]:
        """Return a callable that starts a server-streaming call."""

        def call(request: Request, *, timeout: float | None = None, metadata: Metadata = ()) -> NativeResponseStream[Response]:
            message = request_serializer(request)
            connection, responses = self.begin(method, response_deserializer, timeout, metadata)
            connection.send(responses.stream_id, message, is_last=True)
            return responses

        return call

    def stream_stream[Request, Response](
        self,
        method: str,
        request_serializer: Callable[[Request], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,  # noqa: FBT001, FBT002 - generated code passes it
    ) -> Callable[[], NativeBidiStream[Request, Response]]:
        """Return a callable that starts a bidirectional streaming call."""

        def call(*, timeout: float | None = None) -> NativeBidiStream[Request, Response]:
            return NativeBidiStream(*self.begin(method, response_deserializer, timeout), request_serializer)

        return call

    def unary_unary[Request, Response](
        self,
        method: str,
        request_serializer: Callable[[Request], bytes],
        response_deserializer: Callable[[bytes], Response],
        _registered_method: bool = False,  # noqa: FBT001, FBT002 - generated code passes it
    ) -> Callable[[Request], Awaitable[Response]]:
        """Return an async function that makes a unary call."""
        start = cast("Callable[..., NativeResponseStream[Response]]", self.unary_stream(method, request_serializer, response_deserializer))

        async def call(request: Request, *, timeout: float | None = None) -> Response:  # noqa: ASYNC109 - grpcio's signature
            responses = start(request, timeout=timeout)
            try:
                response = await responses.read()
                if response is grpc.aio.EOF or await responses.read() is not grpc.aio.EOF:
                    raise _error(grpc.StatusCode.INTERNAL, f"{method} did not return exactly one response")
                return cast("Response", response)
            finally:
                responses.cancel()

        return call

    def stream_unary(self, method: str, *_: object, **__: object) -> _UnsupportedMethod:
        """Return a placeholder that raises if called. Generated stubs ask for every method."""
        return _UnsupportedMethod(method)

    def adopt(self, connection: ClientConnection) -> None:
        """Send new calls over a connection that is ready."""
        connection.on_retired, connection.on_lost = self.retire_connection, self.forget_connection
        self._connections.add(connection)
        self.connection = connection

    def begin[Response](
        self, method: str, read: Callable[[bytes], Response], timeout_s: float | None, metadata: Metadata = ()
    ) -> tuple[ClientConnection, NativeResponseStream[Response]]:
        """Start a call without sending a request; return its connection and responses. Raises AioRpcError if not connected."""
        if self.connection is None:
            raise _error(grpc.StatusCode.UNAVAILABLE, f"{self._target} is not connected")
        headers = metadata_to_wire(metadata if self._token is None else (*metadata, *self._token.metadata()))
        return self.connection, self.connection.begin(method, read, timeout_s, headers)

    def retire_connection(self, connection: ClientConnection) -> None:
        """Stop using a connection for new calls."""
        if self.connection is connection:
            self.connection = None

    def forget_connection(self, connection: ClientConnection) -> None:
        """Forget a closed connection."""
        self.retire_connection(connection)
        self._connections.discard(connection)

    async def close(self, grace: float | None = None) -> None:
        """Cancel the remaining calls and close all connections."""
        del grace  # no caller passes one
        self._is_closed = True
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait({self._connecting})
        for connection in list(self._connections):
            connection.close()

    async def _connect(self) -> None:
        context = None if self._tls is None else client_context(self._tls)  # reloaded, because a channel can outlive its certificate
        connection = ClientConnection(
            self._target, "http" if context is None else "https", on_retired=self.retire_connection, on_lost=self.forget_connection
        )
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await connection.open(self._host, self._port, context)
                self._connections.add(connection)
                connection.drop_when_revoked(self._revoked)
                await connection.ready
            self.connection = connection
        except OSError, UnicodeError:  # OSError includes timeouts and TLS errors; UnicodeError is an invalid host name
            self._has_failed = True
            if connection in self._connections:
                connection.close()
        finally:
            self._connecting = None


def _error(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class _UnsupportedMethod:
    def __init__(self, method: str) -> None:
        self._method = method

    def __call__(self, *_: object, **__: object) -> None:
        raise NotImplementedError(f"{self._method} is a client-streaming method; call it over a grpcio channel")


def client_context(tls: TlsFiles, *, checks_host: bool = True) -> ssl.SSLContext:
    """Build a client's TLS context. Without `checks_host`, the caller must check the server's names itself. Raises CannotStart."""
    return _host_context(tls) if checks_host else _name_context(tls)


@keep_last_good
def _name_context(tls: TlsFiles) -> ssl.SSLContext:
    context = _new_context(tls)
    context.check_hostname = False
    return context


@keep_last_good
def _host_context(tls: TlsFiles) -> ssl.SSLContext:
    return _new_context(tls)


def _new_context(tls: TlsFiles) -> ssl.SSLContext:
    _, certificate, authority = read_validated(tls)
    context = ssl.create_default_context(cadata=None if authority is None else authority.decode("ascii", "replace"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # from Python 3.13, strict mode rejects CAs that grpcio accepts
    context.set_alpn_protocols(["h2"])
    if certificate is not None and tls.certificate is not None:
        try:
            context.load_cert_chain(tls.certificate, tls.key)
        except ssl.SSLError as error:  # the files changed since they were validated
            raise CannotStart(f"TLS certificate {tls.certificate} and key {tls.key} are being replaced: {error}") from error
    return context
