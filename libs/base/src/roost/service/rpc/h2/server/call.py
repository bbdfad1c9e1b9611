"""One call, as its handler knows it: what gRPC's own ServicerContext says and does, of what handlers and interceptors use.

State: its inbox, the answers that have not left, and the status it will end with. Invariants: after its end nothing is sent; a call whose
peer is gone, or whose time is up, is cancelled.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextvars import Context as Variables
from contextvars import copy_context
from typing import TYPE_CHECKING, ClassVar, Final, NoReturn, cast

import grpc

from roost.service.auth.guard import CredentialSource
from roost.service.rpc.eager import rest_of
from roost.service.rpc.h2.headers import Header, Metadata, metadata_from_wire, seconds_of
from roost.service.rpc.h2.inbox import Inbox
from roost.service.rpc.h2.messages import ACCEPTED, MessageReader, NotGrpc, Packed, TooLarge, only_message
from roost.service.rpc.h2.server.methods import Method
from roost.service.rpc.h2.server.requests import Requests
from roost.service.rpc.interceptors import Context
from roost.service.rpc.streams import CallEnded, Rest

if TYPE_CHECKING:
    from roost.service.rpc.h2.server.connection import NativeConnection

UNSENT_BYTES: Final = 64 * 1024  # of answers that wait for the peer; while there are more, the handler waits
MESSAGE_COSTS_BYTES: Final = 256  # counted for each beside its length: many small ones take time, too
_CODE: Final = grpc.StatusCode


class NativeCall:
    """Made by its connection, which tells it what comes: `begin`, `hear`, and `lose` if the peer goes before the end."""

    is_shared: ClassVar = True  # see `streams.open_writer`

    # What few calls ever change stands here once, and costs the others nothing.
    task: asyncio.Task[None] | None = None
    has_answered = False  # the headers have been sent
    is_heard_out = False  # the peer will send nothing more
    _inbox: Inbox | None = None
    _encoding = b"identity"
    _deadline: float | None = None
    _timer: asyncio.TimerHandle | None = None
    _unsent = 0
    _room: asyncio.Event | None = None
    _details = ""
    _trailing: Metadata = ()
    _is_over = False
    _is_cancelled = False

    def __init__(self, connection: NativeConnection, stream_id: int, method: Method, headers: tuple[Header, ...]) -> None:
        self.stream_id = stream_id
        self.connection = connection
        self._method = method
        self._headers = headers
        self._code: grpc.StatusCode | int | None = None

    # --- what its connection tells it -------------------------------------------------------------

    def begin(self, fields: dict[bytes, bytes]) -> None:
        """`fields`: its headers by name."""
        self.fields = fields
        timeout = fields.get(b"grpc-timeout")
        try:
            if timeout is not None:
                self._deadline = time.monotonic() + seconds_of(timeout)
            if b"grpc-encoding" in fields:
                self._encoding = fields[b"grpc-encoding"]
                self._open_inbox()
            if self._method.takes_many:
                self._start(Requests(self._inbox or self._open_inbox(), self._method.read, self._refuse))
        except ValueError as error:
            self.lose(_CODE.INTERNAL, str(error))
        except NotGrpc as error:
            self.lose(_CODE.UNIMPLEMENTED, str(error), (("grpc-accept-encoding", ACCEPTED),))

    def hear(self, data: bytes, *, is_last: bool) -> None:
        """More has come."""
        if is_last and self._inbox is None and (message := only_message(data, self.connection.longest)) is not None:
            self.is_heard_out = True
            self.connection.give_room(self.stream_id, len(data))
            self._start(self._method.read(message))  # nearly always
            return
        try:
            (self._inbox or self._open_inbox()).feed(data)
        except (TooLarge, NotGrpc) as error:
            self._refuse(error)
        else:
            if is_last:
                self.hear_out()

    def hear_out(self) -> None:
        """No more will come."""
        self.is_heard_out = True
        inbox = self._inbox or self._open_inbox()
        inbox.complete()
        if self._method.takes_many:
            return
        message = inbox.only()
        if message is None:
            self.lose(_CODE.UNIMPLEMENTED, "this method takes one message, and none has come, or several, or a part of one")
        elif isinstance(message, Packed):
            self._begin(self._unpack(inbox, message))
        else:
            self._start(self._method.read(message))

    def lose(self, code: grpc.StatusCode | None = None, details: str = "", trailing: Metadata = ()) -> None:
        """It ends before its handler does: with that status, or because its peer is gone. Idempotent."""
        if self._is_over:
            return
        self._is_cancelled = True
        if code is None:
            self._is_over = True
        else:
            self._code = code
            self._end(code, details, trailing)
        self._close()
        if self.task is not None:
            self.task.cancel()
            self.connection.remember(self.task)

    def watch_time(self) -> None:
        """It was not answered at once: from now on its deadline counts."""
        if self._deadline is not None and not self._is_over:
            left_s = self._deadline - time.monotonic()
            timer = asyncio.get_running_loop().call_later(left_s, self.lose, _CODE.DEADLINE_EXCEEDED, "the caller's deadline is past")
            self._timer = timer

    def look_for_room(self) -> bool:
        """Whether enough of what was answered has left, of which its handler then hears."""
        if self._room is None or self.connection.unsent_bytes(self.stream_id) > UNSENT_BYTES:
            return False
        self._room.set()
        self._room = None
        return True

    # --- what its handler does --------------------------------------------------------------------

    async def write(self, message: object) -> None:
        """Sends an answer; returns when there is room for another one. Raises CallEnded if the call is over."""
        self._send(message)
        if self._unsent > UNSENT_BYTES:
            await self._until_room()

    def post(self, message: object) -> Rest | None:
        """`write` for answers to what its peer sends, which that one's window keeps few in a turn of the event loop.

        They wait for no other call's turn: beside the reports of a thousand workers that would allow a stream 4,500 decisions a second.
        """
        self._send(message)
        if self._unsent > UNSENT_BYTES:
            self.connection.flush()
            self._unsent = self.connection.unsent_bytes(self.stream_id)
        return self._until_room if self._unsent > UNSENT_BYTES else None

    def _send(self, message: object) -> None:
        if self._is_over:
            raise CallEnded("the call has ended")
        connection = self.connection
        if not self.has_answered:
            connection.send_headers(self, ())
        # As if nothing had left since it was last looked.
        self._unsent += connection.send_message(self.stream_id, self._method.write(message)) + MESSAGE_COSTS_BYTES

    async def _until_room(self) -> None:
        await asyncio.sleep(0)  # now all that can leave does; and others have their turn, however fast this one writes
        self._unsent = self.connection.unsent_bytes(self.stream_id)
        if self._unsent > UNSENT_BYTES and not self._is_over:
            self._room = self._room or asyncio.Event()
            self.connection.crowded.add(self)
            await self._room.wait()

    async def send_initial_metadata(self, initial_metadata: Metadata) -> None:
        """Goes ahead of the first answer."""
        if not self._is_over:
            self.connection.send_headers(self, initial_metadata)

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        """Ends the call with that status. Always raises AbortError."""
        self._code, self._details, self._trailing = code, details, trailing_metadata
        raise grpc.aio.AbortError

    def set_code(self, code: grpc.StatusCode) -> None:
        """With which it ends if nothing else happens."""
        self._code = code

    def set_details(self, details: str) -> None:
        """The words beside the code."""
        self._details = details

    def set_trailing_metadata(self, trailing_metadata: Metadata) -> None:
        """Goes behind the last answer."""
        self._trailing = trailing_metadata

    def code(self) -> grpc.StatusCode | int | None:
        """None until somebody has set it."""
        return self._code

    def details(self) -> str:
        """The words beside the code."""
        return self._details

    def trailing_metadata(self) -> Metadata:
        """What was set."""
        return self._trailing

    def invocation_metadata(self) -> Metadata:
        """What the caller sent along."""
        return metadata_from_wire(self._headers)

    def peer(self) -> str:
        """The address, as gRPC writes it."""
        return self.connection.peer

    def time_remaining(self) -> float | None:
        """Seconds, None where the caller set no deadline."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def cancelled(self) -> bool:
        """Whether it ended before its handler did."""
        return self._is_cancelled

    def done(self) -> bool:
        """Whether it has ended."""
        return self._is_over

    # --- its life ---------------------------------------------------------------------------------

    def _open_inbox(self) -> Inbox:
        connection, stream_id = self.connection, self.stream_id
        reader = MessageReader(connection.longest, self._encoding)
        self._inbox = Inbox(reader, connection.gate, lambda size: connection.give_room(stream_id, size))
        return self._inbox

    async def _unpack(self, inbox: Inbox, message: Packed) -> None:
        try:
            request = self._method.read(await inbox.unpacked(message))
        except (TooLarge, NotGrpc) as error:
            self._refuse(error)
        else:
            await self._serve(request)

    def _refuse(self, error: TooLarge | NotGrpc) -> None:
        self.lose(_CODE.RESOURCE_EXHAUSTED if isinstance(error, TooLarge) else _CODE.INTERNAL, str(error))

    def _start(self, request: object) -> None:
        serving = self._serve(request)
        if not self._method.is_prompt:
            self._begin(serving)
            return
        variables = copy_context()  # what is set there is found again when it goes on
        try:
            awaited = variables.run(next, serving.__await__(), self)  # to catch StopIteration takes a thirtieth of a call
        except Exception as error:  # noqa: BLE001 - told as that of a task would be, and nobody else's calls end with it
            asyncio.get_running_loop().call_exception_handler({"message": "a handler has failed", "exception": error})
            return
        if awaited is not self:  # it has not ended, as nearly all do
            self._begin(rest_of(serving, awaited), variables)

    def _begin(self, serving: Coroutine[object, object, None], variables: Variables | None = None) -> None:
        self.task = asyncio.get_running_loop().create_task(serving, context=variables)
        self.connection.begun.append(self)

    async def _serve(self, request: object) -> None:
        method = self._method
        try:
            answer = await method.behaviour(request, cast("Context", self))
        except grpc.aio.AbortError:
            self._end(self._code or _CODE.UNKNOWN, self._details, self._trailing)
        except asyncio.CancelledError:
            self._end(_CODE.CANCELLED)
        except BaseException:
            self._end(_CODE.UNKNOWN)
            raise
        else:
            if self._is_over:
                return
            if method.answers_many or self._code or self._trailing or self.has_answered:
                self._end_well(answer)
            else:
                self._is_over = True
                self.connection.send_only_answer(self, method.write(answer))  # nearly always
        finally:
            self._close()

    def _end_well(self, answer: object) -> None:
        if not (self._method.answers_many or self._code):
            self.connection.send_headers(self, ())
            self.connection.send_message(self.stream_id, self._method.write(answer))
        self._end(self._code or 0, self._details, self._trailing)

    def _end(self, code: grpc.StatusCode | int, details: str = "", trailing: Metadata = ()) -> None:
        if not self._is_over:
            self._is_over = True
            self.connection.end_call(self, code if isinstance(code, int) else code.value[0], details, trailing)

    def _close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._inbox is not None:
            self._inbox.close()
        if self._room is not None:
            self._room.set()


def _header(call: NativeCall) -> bytes:
    return call.fields.get(b"authorization", b"")


def _names(call: NativeCall) -> tuple[bytes, ...]:
    return call.connection.names


SHOWN: Final = CredentialSource(
    cast("Callable[[Context], bytes]", _header), cast("Callable[[Context], tuple[bytes, ...]]", _names)
)  # to this door
