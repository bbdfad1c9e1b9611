"""One call of another server, as its caller reads it: what gRPC's own call object does, of what callers here use.

State: the answers that came and were not read, and how it ended. Invariants: it ends once; whoever reads hears the answers that came first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Generic, TypeVar, cast
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError

from roost.service.rpc.h2.headers import Header, metadata_from_wire
from roost.service.rpc.h2.inbox import Inbox
from roost.service.rpc.h2.messages import MessageReader, NotGrpc, TooLarge

if TYPE_CHECKING:
    from roost.service.rpc.h2.client.connection import ClientConnection

Request = TypeVar("Request")
Response = TypeVar("Response")
_CODES: Mapping[bytes, grpc.StatusCode] = {b"%d" % code.value[0]: code for code in grpc.StatusCode}
_OF_HTTP: Mapping[bytes, grpc.StatusCode] = {
    b"400": grpc.StatusCode.INTERNAL,
    b"401": grpc.StatusCode.UNAUTHENTICATED,
    b"403": grpc.StatusCode.PERMISSION_DENIED,
    b"404": grpc.StatusCode.UNIMPLEMENTED,
    **dict.fromkeys((b"429", b"502", b"503", b"504"), grpc.StatusCode.UNAVAILABLE),
}  # as gRPC says for answers that are not its own


class NativeResponseStream(Generic[Response]):
    """Made by its connection, which tells it what comes."""

    def __init__(self, connection: ClientConnection, stream_id: int, read: Callable[[bytes], Response]) -> None:
        self.stream_id = stream_id
        self.is_conversation = False
        self.timer: asyncio.TimerHandle | None = None
        self._connection = connection
        self._read = read
        self._inbox = self._inbox_for(b"identity")
        self._code: grpc.StatusCode | None = None
        self._details = ""
        self._trailing: tuple[tuple[str, str | bytes], ...] = ()
        self._ended = asyncio.Event()

    # --- what its connection tells it -------------------------------------------------------------

    def answered(self, headers: tuple[Header, ...], *, is_last: bool) -> None:
        """Its first headers have come; where they are the last, they say how it ended."""
        fields = dict(headers)
        if fields.get(b":status") != b"200":
            status = fields.get(b":status", b"")
            self.fail(_OF_HTTP.get(status, grpc.StatusCode.UNKNOWN), f"Received http2 header with status: {status.decode('latin-1')}")
        elif is_last:
            self.over(headers)
        elif (encoding := fields.get(b"grpc-encoding", b"identity")) != b"identity":
            try:
                self._inbox = self._inbox_for(encoding)
            except NotGrpc as error:
                self.fail(grpc.StatusCode.INTERNAL, str(error))

    def hear(self, data: bytes) -> None:
        """A part of an answer, or several."""
        try:
            self._inbox.feed(data)
        except (TooLarge, NotGrpc) as error:
            self._refuse(error)

    def over(self, headers: tuple[Header, ...]) -> None:
        """The server's last words."""
        fields = dict(headers)
        code = _CODES.get(fields.get(b"grpc-status", b""), grpc.StatusCode.UNKNOWN)
        trailing = tuple((key, value) for key, value in metadata_from_wire(headers) if key not in ("grpc-status", "grpc-message"))
        self._end(code, unquote(fields.get(b"grpc-message", b"").decode("latin-1"), errors="replace"), trailing)

    def lose(self, why: str) -> None:
        """Nothing more will come. Idempotent."""
        self._end(grpc.StatusCode.UNAVAILABLE, why)

    def fail(self, code: grpc.StatusCode, details: str) -> None:
        """This side ends it, and the server hears so. Idempotent."""
        if self._code is None:
            self._connection.reset(self.stream_id)
            self._end(code, details)

    # --- what its caller does ---------------------------------------------------------------------

    async def read(self) -> Response | object:
        """The next answer, or gRPC's EOF after the last one. Raises AioRpcError if the call ended otherwise than well."""
        try:
            message = await self._inbox.next()
        except (TooLarge, NotGrpc) as error:
            self._refuse(error)
            message = None
        if message is None:
            if self._code is not grpc.StatusCode.OK:
                raise self._error()
            return grpc.aio.EOF
        try:
            return self._read(message)
        except DecodeError as error:
            self.fail(grpc.StatusCode.INTERNAL, "an answer cannot be read")
            raise self._error() from error

    async def code(self) -> grpc.StatusCode:
        """How it ended, when it has."""
        await self._ended.wait()
        return cast("grpc.StatusCode", self._code)

    def done(self) -> bool:
        """Whether it has ended."""
        return self._code is not None

    def cancel(self) -> bool:
        """False if it has ended."""
        if self._code is not None:
            return False
        self.fail(grpc.StatusCode.CANCELLED, "Locally cancelled by application!")
        return True

    # --- its end ----------------------------------------------------------------------------------

    def _inbox_for(self, encoding: bytes) -> Inbox:
        connection, stream_id = self._connection, self.stream_id
        return Inbox(MessageReader(connection.longest, encoding), connection.gate, lambda size: connection.give_room(stream_id, size))

    def _refuse(self, error: TooLarge | NotGrpc) -> None:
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


class NativeBidiStream(Generic[Request, Response]):
    """A call whose caller goes on writing for as long as it lasts. `read`, `code` and `cancel` are those of its answers."""

    def __init__(self, connection: ClientConnection, answers: NativeResponseStream[Response], write: Callable[[Request], bytes]) -> None:
        self.read, self.code, self.cancel = answers.read, answers.code, answers.cancel
        self._connection = connection
        self._answers = answers
        answers.is_conversation = True
        self._write = write

    async def write(self, request: Request) -> None:
        """Sends a request as soon as few wait for the server. Raises InvalidStateError if the call has ended: `read` tells how."""
        connection, answers = self._connection, self._answers
        while not answers.done():
            if connection.has_room(answers.stream_id):
                connection.send(answers.stream_id, self._write(request))
                return
            await connection.next_flush()
        raise asyncio.InvalidStateError("the call has ended")
