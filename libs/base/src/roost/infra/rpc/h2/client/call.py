"""One client-side call. Implements the part of grpcio's call objects that Roost uses.

A call ends exactly once. Responses received before the end are read before its status is raised.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import cast
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError

from roost.infra.rpc.h2.inbox import Inbox, StreamControl
from roost.infra.rpc.h2.messages import Header, MessageReader, NotGrpc, TooLarge, metadata_from_wire
from roost.infra.rpc.receive_limit import ReceiveLimiter

_CODES: Mapping[bytes, grpc.StatusCode] = {b"%d" % code.value[0]: code for code in grpc.StatusCode}
_CODE_BY_HTTP_STATUS: Mapping[bytes, grpc.StatusCode] = {
    b"400": grpc.StatusCode.INTERNAL,
    b"401": grpc.StatusCode.UNAUTHENTICATED,
    b"403": grpc.StatusCode.PERMISSION_DENIED,
    b"404": grpc.StatusCode.UNIMPLEMENTED,
    **dict.fromkeys((b"429", b"502", b"503", b"504"), grpc.StatusCode.UNAVAILABLE),
}  # gRPC's standard mapping for non-gRPC responses


class ClientCallTransport(asyncio.Protocol):
    """The operations that a gRPC client call needs from its HTTP/2 connection. It is a base class so that mypyc can optimize calls."""

    def __init__(self, max_message_bytes: int, limiter: ReceiveLimiter) -> None:
        self.max_message_bytes = max_message_bytes
        self.limiter = limiter

    @abstractmethod
    def send(self, stream_id: int, request: bytes, *, is_last: bool = False) -> None:
        """Send one request message."""

    @abstractmethod
    def is_writable(self, stream_id: int) -> bool:
        """Return whether the call may send more, i.e. at most UNSENT_BYTES of its requests are still buffered."""

    @abstractmethod
    async def next_flush(self) -> None:
        """Wait until the connection next writes to its socket, after which a blocked call may be writable or may have ended."""

    @abstractmethod
    def grant_window(self, stream_id: int, size: int) -> None:
        """Let the server send `size` more bytes on a stream."""

    @abstractmethod
    def widen_window(self, stream_id: int, size: int) -> None:
        """Set a stream's receive window."""

    @abstractmethod
    def reset(self, stream_id: int) -> None:
        """Cancel a call's stream."""


class NativeResponseStream[Response]:
    """The responses and final status of one gRPC call. The HTTP/2 connection creates this object and passes it the received frames."""

    def __init__(self, connection: ClientCallTransport, stream_id: int, read: Callable[[bytes], Response]) -> None:
        self.stream_id = stream_id
        self.is_bidirectional = False
        self.timer: asyncio.TimerHandle | None = None
        self._connection = connection
        self._read = read
        self._inbox = self._inbox_for(b"identity")
        self._code: grpc.StatusCode | None = None
        self._details = ""
        self._trailing: tuple[tuple[str, str | bytes], ...] = ()
        self._ended = asyncio.Event()

    # --- called by the connection -----------------------------------------------------------------

    def receive_headers(self, headers: tuple[Header, ...], *, is_last: bool) -> None:
        """Process the response headers. If `is_last`, they also carry the status (a trailers-only response)."""
        fields = dict(headers)
        if fields.get(b":status") != b"200":
            status = fields.get(b":status", b"")
            self.fail(
                _CODE_BY_HTTP_STATUS.get(status, grpc.StatusCode.UNKNOWN), f"Received http2 header with status: {status.decode('latin-1')}"
            )
        elif is_last:
            self.receive_trailers(headers)
        elif (encoding := fields.get(b"grpc-encoding", b"identity")) != b"identity":
            try:
                self._inbox = self._inbox_for(encoding)
            except NotGrpc as error:
                self.fail(grpc.StatusCode.INTERNAL, str(error))

    def receive_data(self, data: bytes) -> None:
        """Process response bytes."""
        try:
            self._inbox.feed(data)
        except (TooLarge, NotGrpc) as error:
            self._reject(error)

    def receive_trailers(self, headers: tuple[Header, ...]) -> None:
        """End the call with the status in the server's trailers."""
        fields = dict(headers)
        code = _CODES.get(fields.get(b"grpc-status", b""), grpc.StatusCode.UNKNOWN)
        trailing = tuple((key, value) for key, value in metadata_from_wire(headers) if key not in ("grpc-status", "grpc-message"))
        self._end(code, unquote(fields.get(b"grpc-message", b"").decode("latin-1"), errors="replace"), trailing)

    def terminate(self, why: str) -> None:
        """End the call with UNAVAILABLE because its stream or connection was lost. Idempotent."""
        self._end(grpc.StatusCode.UNAVAILABLE, why)

    def fail(self, code: grpc.StatusCode, details: str) -> None:
        """End the call locally and reset its stream. Idempotent."""
        if self._code is None:
            self._connection.reset(self.stream_id)
            self._end(code, details)

    # --- called by the client ---------------------------------------------------------------------

    async def read(self) -> Response | object:
        """Return the next response, or `grpc.aio.EOF` after the last. Raises AioRpcError if the status is not OK."""
        try:
            message = await self._inbox.next()
        except (TooLarge, NotGrpc) as error:
            self._reject(error)
            message = None
        if message is None:
            if self._code is not grpc.StatusCode.OK:
                raise self._error()
            return grpc.aio.EOF
        try:
            return self._read(message)
        except DecodeError as error:
            self.fail(grpc.StatusCode.INTERNAL, "a response cannot be parsed")
            raise self._error() from error

    async def code(self) -> grpc.StatusCode:
        """Wait for the call to end, and return its status code."""
        await self._ended.wait()
        return cast("grpc.StatusCode", self._code)

    def done(self) -> bool:
        """Return whether the call has ended."""
        return self._code is not None

    def cancel(self) -> bool:
        """Cancel the call. Return False if it has already ended."""
        if self._code is not None:
            return False
        self.fail(grpc.StatusCode.CANCELLED, "Locally cancelled by application!")
        return True

    # --- internals --------------------------------------------------------------------------------

    def _inbox_for(self, encoding: bytes) -> Inbox:
        connection, stream_id = self._connection, self.stream_id
        stream = StreamControl(
            lambda size: connection.grant_window(stream_id, size),
            lambda size: connection.widen_window(stream_id, size),
            lambda why: self.fail(grpc.StatusCode.RESOURCE_EXHAUSTED, why),
        )
        return Inbox(MessageReader(connection.max_message_bytes, encoding), connection.limiter, stream)

    def _reject(self, error: TooLarge | NotGrpc) -> None:
        self.fail(grpc.StatusCode.RESOURCE_EXHAUSTED if isinstance(error, TooLarge) else grpc.StatusCode.INTERNAL, str(error))

    def _end(self, code: grpc.StatusCode, details: str, trailing: tuple[tuple[str, str | bytes], ...] = ()) -> None:
        if self._code is not None:
            return
        self._code, self._details, self._trailing = code, details, trailing
        if self.timer is not None:
            self.timer.cancel()
        self._inbox.complete()
        self._inbox.close()
        self._ended.set()

    def _error(self) -> grpc.aio.AioRpcError:
        return grpc.aio.AioRpcError(
            self._code or grpc.StatusCode.UNKNOWN, grpc.aio.Metadata(), grpc.aio.Metadata(*self._trailing), self._details
        )


class NativeBidiStream[Request, Response]:
    """The client side of a bidirectional streaming gRPC call."""

    def __init__(
        self, connection: ClientCallTransport, responses: NativeResponseStream[Response], write: Callable[[Request], bytes]
    ) -> None:
        self.read, self.code, self.cancel = responses.read, responses.code, responses.cancel
        self._connection = connection
        self._responses = responses
        responses.is_bidirectional = True
        self._write = write

    async def write(self, request: Request) -> None:
        """Send a request, waiting for flow control. Raises InvalidStateError if the call has ended; `read` then gives the status."""
        connection, responses = self._connection, self._responses
        while not responses.done():
            if connection.is_writable(responses.stream_id):
                connection.send(responses.stream_id, self._write(request))
                return
            await connection.next_flush()
        raise asyncio.InvalidStateError("the call has ended")
