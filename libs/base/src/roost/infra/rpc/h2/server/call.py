"""One server-side call. Implements the part of gRPC's ServicerContext that handlers and interceptors use.

Nothing is sent after a call has ended. A call is cancelled when its peer disconnects or its deadline passes.
"""

import asyncio
import time
from abc import abstractmethod
from collections.abc import Callable, Coroutine
from contextvars import Context as Variables
from contextvars import copy_context
from operator import attrgetter
from typing import ClassVar, Final, NoReturn, cast

import grpc

from roost.infra.auth.guard import CredentialSource
from roost.infra.rpc.eager import resume_in_task
from roost.infra.rpc.h2.inbox import Inbox, StreamControl
from roost.infra.rpc.h2.messages import (
    ACCEPTED_ENCODINGS,
    CompressedMessage,
    Header,
    MessageReader,
    Metadata,
    NotGrpc,
    TooLarge,
    metadata_from_wire,
    parse_single_message,
    parse_timeout,
)
from roost.infra.rpc.h2.server.methods import Method, Requests
from roost.infra.rpc.h2.windows import UNSENT_BYTES
from roost.infra.rpc.interceptors import Context
from roost.infra.rpc.receive_limit import ReceiveLimiter
from roost.infra.rpc.streams import CallEnded, Continuation

MESSAGE_OVERHEAD_BYTES: Final = 256  # added to each message's size, because many small messages also cost time
_CODE: Final = grpc.StatusCode


class ServerCallTransport(asyncio.Protocol):
    """The operations that a gRPC server call needs from its HTTP/2 connection. It is a base class so that mypyc can optimize calls."""

    def __init__(self, max_message_bytes: int, limiter: ReceiveLimiter) -> None:
        self.max_message_bytes = max_message_bytes
        self.limiter = limiter
        self.blocked_calls: set[NativeCall] = set()
        self.started_calls: list[NativeCall] = []  # calls whose task started in this loop iteration; most also finish in it
        self.peer = "unknown"  # in gRPC's format
        self.names: tuple[bytes, ...] = ()  # from the peer's verified certificate, if any

    @abstractmethod
    def track_cancelled(self, task: asyncio.Task[None]) -> None:
        """Keep track of a terminated call's cancelled handler task until that task has finished its cleanup."""

    @abstractmethod
    def grant_window(self, stream_id: int, size: int) -> None:
        """Let the peer send `size` more bytes on a stream."""

    @abstractmethod
    def widen_window(self, stream_id: int, size: int) -> None:
        """Set a stream's receive window."""

    @abstractmethod
    def send_headers(self, call: NativeCall, metadata: Metadata) -> None:
        """Send a call's response headers, unless they were already sent."""

    @abstractmethod
    def send_message(self, stream_id: int, message: bytes, *, may_batch: bool) -> int:
        """Queue a response message, and return its size with framing."""

    @abstractmethod
    def send_unary_response(self, call: NativeCall, message: bytes) -> None:
        """Send a complete successful unary response: headers, message and OK trailers."""

    @abstractmethod
    def end_call(self, call: NativeCall, code: int, details: str, trailing: Metadata) -> None:
        """Send a call's final status."""

    @abstractmethod
    def unsent_bytes(self, stream_id: int) -> int:
        """Return the bytes of a call's responses that are blocked by flow control or by the socket."""

    @abstractmethod
    def flush(self) -> None:
        """Send as much output as flow control and the socket allow."""


class NativeCall:
    """One gRPC call on the server. Its HTTP/2 connection feeds it through `begin`, `receive_data`, `receive_end` and `terminate`."""

    allows_concurrent_writes: ClassVar = True  # see `streams.open_writer`

    # Class-level defaults, so that a typical call does not pay to initialize them.
    task: asyncio.Task[None] | None = None
    has_sent_headers = False
    is_request_complete = False  # the peer will send nothing more
    _inbox: Inbox | None = None
    _encoding = b"identity"
    _deadline: float | None = None
    _timer: asyncio.TimerHandle | None = None
    _unsent = 0
    _writable: asyncio.Event | None = None
    _details = ""
    _trailing: Metadata = ()
    _has_ended = False
    _is_cancelled = False

    def __init__(self, connection: ServerCallTransport, stream_id: int, method: Method, headers: tuple[Header, ...]) -> None:
        self.stream_id = stream_id
        self.connection = connection
        self._method = method
        self._headers = headers
        self._code: grpc.StatusCode | int | None = None

    # --- called by the connection -----------------------------------------------------------------

    def begin(self, fields: dict[bytes, bytes]) -> None:
        """Start the gRPC call. `fields` maps the request's header names to their values."""
        self.fields = fields
        timeout = fields.get(b"grpc-timeout")
        try:
            if timeout is not None:
                self._deadline = time.monotonic() + parse_timeout(timeout)
            if b"grpc-encoding" in fields:
                self._encoding = fields[b"grpc-encoding"]
                self._open_inbox()
            if self._method.is_client_streaming:
                self._start(Requests(self._inbox or self._open_inbox(), self._method.read, self._reject))
        except ValueError as error:
            self.terminate(_CODE.INTERNAL, str(error))
        except NotGrpc as error:
            self.terminate(_CODE.UNIMPLEMENTED, str(error), (("grpc-accept-encoding", ACCEPTED_ENCODINGS),))

    def receive_data(self, data: bytes, *, is_last: bool) -> None:
        """Process request bytes. `is_last` means that the client has finished sending."""
        if is_last and self._inbox is None and (message := parse_single_message(data, self.connection.max_message_bytes)) is not None:
            self.is_request_complete = True
            self.connection.grant_window(self.stream_id, len(data))
            self._start(self._method.read(message))  # fast path
            return
        try:
            (self._inbox or self._open_inbox()).feed(data)
        except (TooLarge, NotGrpc) as error:
            self._reject(error)
        else:
            if is_last:
                self.receive_end()

    def receive_end(self) -> None:
        """Handle the end of the request stream, and start the handler of a unary-request method."""
        self.is_request_complete = True
        inbox = self._inbox or self._open_inbox()
        inbox.complete()
        if self._method.is_client_streaming:
            return
        message = inbox.single_message()
        if message is None:
            self.terminate(_CODE.UNIMPLEMENTED, "this method requires exactly one complete request message")
        elif isinstance(message, CompressedMessage):
            self._start_task(self._decompress_and_serve(inbox, message))
        else:
            self._start(self._method.read(message))

    def terminate(self, code: grpc.StatusCode | None = None, details: str = "", trailing: Metadata = ()) -> None:
        """End the call and cancel its handler. Sends `code` as the status; None means that the peer is gone. Idempotent."""
        if self._has_ended:
            return
        self._is_cancelled = True
        if code is None:
            self._has_ended = True
        else:
            self._code = code
            self._end(code, details, trailing)
        self._close()
        if self.task is not None:
            self.task.cancel()
            self.connection.track_cancelled(self.task)

    def start_deadline_timer(self) -> None:
        """Start the deadline timer of a call that did not finish immediately."""
        if self._deadline is not None and not self._has_ended:
            left_s = self._deadline - time.monotonic()
            timer = asyncio.get_running_loop().call_later(
                left_s, self.terminate, _CODE.DEADLINE_EXCEEDED, "the caller's deadline has passed"
            )
            self._timer = timer

    def wake_if_writable(self) -> bool:
        """Wake the blocked writer if enough output has been sent. Return whether it was woken."""
        if self._writable is None or self.connection.unsent_bytes(self.stream_id) > UNSENT_BYTES:
            return False
        self._writable.set()
        self._writable = None
        return True

    # --- called by the handler --------------------------------------------------------------------

    async def write(self, message: object) -> None:
        """Send a response, waiting if too much output is unsent. Raises CallEnded if the call has ended."""
        self._send(message, may_batch=self.has_sent_headers)
        if self._unsent > UNSENT_BYTES:
            await self._wait_writable()

    def post(self, message: object) -> Continuation | None:
        """Send a response without yielding to the event loop. If the send buffer is full, return an async function to wait with.

        Yielding after each response would cap a stream at 4,500 responses/s on a server that also handles state reports from 1,000 workers.
        Other calls do not starve, because flow control limits a stream's requests per loop iteration.
        """
        self._send(message, may_batch=False)
        if self._unsent > UNSENT_BYTES:
            self.connection.flush()
            self._unsent = self.connection.unsent_bytes(self.stream_id)
        return self._wait_writable if self._unsent > UNSENT_BYTES else None

    def _send(self, message: object, *, may_batch: bool) -> None:
        if self._has_ended:
            raise CallEnded("the call has ended")
        connection = self.connection
        if not self.has_sent_headers:
            connection.send_headers(self, ())
        # An upper bound: assumes that nothing was sent since the last check.
        self._unsent += connection.send_message(self.stream_id, self._method.write(message), may_batch=may_batch) + MESSAGE_OVERHEAD_BYTES

    async def _wait_writable(self) -> None:
        self.connection.flush()
        await asyncio.sleep(0)  # lets other calls run
        self._unsent = self.connection.unsent_bytes(self.stream_id)
        if self._unsent > UNSENT_BYTES and not self._has_ended:
            self._writable = self._writable or asyncio.Event()
            self.connection.blocked_calls.add(self)
            await self._writable.wait()

    async def send_initial_metadata(self, initial_metadata: Metadata) -> None:
        """Send the response headers, before the first response."""
        if not self._has_ended:
            self.connection.send_headers(self, initial_metadata)

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        """End the call with this status. Always raises AbortError."""
        self._code, self._details, self._trailing = code, details, trailing_metadata
        raise grpc.aio.AbortError

    def set_code(self, code: grpc.StatusCode) -> None:
        """Set the status code that the call ends with."""
        self._code = code

    def set_details(self, details: str) -> None:
        """Set the status message."""
        self._details = details

    def set_trailing_metadata(self, trailing_metadata: Metadata) -> None:
        """Set the metadata that is sent after the last response."""
        self._trailing = trailing_metadata

    def code(self) -> grpc.StatusCode | int | None:
        """Return the status code, or None if it is not set."""
        return self._code

    def details(self) -> str:
        """Return the status message."""
        return self._details

    def trailing_metadata(self) -> Metadata:
        return self._trailing

    def invocation_metadata(self) -> Metadata:
        """Return the client's request metadata."""
        return metadata_from_wire(self._headers)

    def peer(self) -> str:
        """Return the client's address in gRPC's format."""
        return self.connection.peer

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline, or None without a deadline."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def cancelled(self) -> bool:
        """Return whether the call ended before its handler finished."""
        return self._is_cancelled

    def done(self) -> bool:
        """Return whether the call has ended."""
        return self._has_ended

    # --- running the handler ----------------------------------------------------------------------

    def _open_inbox(self) -> Inbox:
        connection, stream_id = self.connection, self.stream_id
        reader = MessageReader(connection.max_message_bytes, self._encoding)
        stream = StreamControl(
            lambda size: connection.grant_window(stream_id, size),
            lambda size: connection.widen_window(stream_id, size),
            lambda why: self.terminate(_CODE.RESOURCE_EXHAUSTED, why),
        )
        self._inbox = Inbox(reader, connection.limiter, stream)
        return self._inbox

    async def _decompress_and_serve(self, inbox: Inbox, message: CompressedMessage) -> None:
        try:
            request = self._method.read(await inbox.decompress(message))
        except (TooLarge, NotGrpc) as error:
            self._reject(error)
        else:
            await self._serve(request)

    def _reject(self, error: TooLarge | NotGrpc) -> None:
        self.terminate(_CODE.RESOURCE_EXHAUSTED if isinstance(error, TooLarge) else _CODE.INTERNAL, str(error))

    def _start(self, request: object) -> None:
        coroutine = self._serve(request)
        if not self._method.is_eager:
            self._start_task(coroutine)
            return
        variables = copy_context()  # shared with the task, if the handler needs one
        try:
            awaited = variables.run(next, coroutine.__await__(), self)  # catching StopIteration would cost 3% of a call
        except Exception as error:  # noqa: BLE001 - report it like a task's error, and spare other calls
            asyncio.get_running_loop().call_exception_handler({"message": "a handler has failed", "exception": error})
            return
        if awaited is not self:  # rare: the handler is suspended
            self._start_task(resume_in_task(coroutine, awaited), variables)

    def _start_task(self, coroutine: Coroutine[object, object, None], variables: Variables | None = None) -> None:
        self.task = asyncio.get_running_loop().create_task(coroutine, context=variables)
        self.connection.started_calls.append(self)

    async def _serve(self, request: object) -> None:
        method = self._method
        try:
            response = await method.behaviour(request, cast("Context", self))
        except grpc.aio.AbortError:
            self._end(self._code or _CODE.UNKNOWN, self._details, self._trailing)
        except asyncio.CancelledError:
            self._end(_CODE.CANCELLED)
        except BaseException:
            self._end(_CODE.UNKNOWN)
            raise
        else:
            if self._has_ended:
                return
            if method.is_server_streaming or self._code or self._trailing or self.has_sent_headers:
                self._end_normally(response)
            else:
                self._has_ended = True
                self.connection.send_unary_response(self, method.write(response))  # fast path
        finally:
            self._close()

    def _end_normally(self, response: object) -> None:
        if not (self._method.is_server_streaming or self._code):
            self.connection.send_headers(self, ())
            self.connection.send_message(self.stream_id, self._method.write(response), may_batch=False)
        self._end(self._code or 0, self._details, self._trailing)

    def _end(self, code: grpc.StatusCode | int, details: str = "", trailing: Metadata = ()) -> None:
        if not self._has_ended:
            self._has_ended = True
            self.connection.end_call(self, code if isinstance(code, int) else code.value[0], details, trailing)

    def _close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._inbox is not None:
            self._inbox.close()
        if self._writable is not None:
            self._writable.set()


def _authorization(call: NativeCall) -> bytes:
    return call.fields.get(b"authorization", b"")


def _certificate_names(call: NativeCall) -> tuple[bytes, ...]:
    return call.connection.names


NATIVE_CREDENTIALS: Final = CredentialSource(
    cast("Callable[[Context], bytes]", _authorization),
    cast("Callable[[Context], tuple[bytes, ...]]", _certificate_names),
    attrgetter("connection"),
)
