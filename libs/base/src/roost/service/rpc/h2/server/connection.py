"""One HTTP/2 connection: libnghttp2 knows the protocol, this carries bytes to it and from it, and events to the calls.

State: the calls in progress by stream, those whose answers wait for the peer, and how far the connection is from its end. Invariants: what
is to be sent leaves once a turn of the event loop, whatever number of calls answered in it; what the socket does not take stays where it
is counted; a connection that broke a rule of HTTP/2 is dropped and never touched again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, cast

import grpc
import ngh2
from ngh2 import DataReceived, RequestReceived, StreamClosed

from roost.service.rpc.channels import MAX_HEADERS_BYTES
from roost.service.rpc.h2.batching import Batching
from roost.service.rpc.h2.headers import ANSWER, DONE, Header, Metadata, http_rejection, metadata_to_wire, status_to_wire
from roost.service.rpc.h2.keepalive import Keepalive
from roost.service.rpc.h2.messages import framed
from roost.service.rpc.h2.server.call import NativeCall
from roost.service.rpc.h2.server.identity import names_of, peer_of

if TYPE_CHECKING:
    from roost.service.rpc.h2.server.listener import NativeListener

MAX_CALLS: Final = 10_000  # at once on one connection; further ones wait at their caller
STREAM_WINDOW_BYTES: Final = 64 * 1024  # what a peer may send of a call ahead of its being read
CONNECTION_WINDOW_BYTES: Final = 2**31 - 1  # no bound of its own: a call whose reader is slow must not hold up the others
SENT_AT_ONCE_BYTES: Final = 256 * 1024
RESETS: Final = (10_000, 1_000)  # at once, and a second; honest callers with short deadlines reset hundreds
_SETTINGS: Final = {
    ngh2.Setting.MAX_CONCURRENT_STREAMS: MAX_CALLS,
    ngh2.Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
    ngh2.Setting.MAX_HEADER_LIST_SIZE: MAX_HEADERS_BYTES,
}
_CONFIGURATION: Final = ngh2.Configuration(
    auto_window_update=False, stream_reset_rate_limit=RESETS, max_inbound_header_list_size=MAX_HEADERS_BYTES, max_inbound_header_count=256
)
_unless_over: Final = contextlib.suppress(ngh2.NGH2Error)  # a stream or the connection may be, without our having heard of it yet
_UNKNOWN_METHOD: Final = (*ANSWER, *status_to_wire(grpc.StatusCode.UNIMPLEMENTED.value[0], "Method not found!"))
STOPPING: Final = "the server is stopping"
_LAST_CALLS: Final = b"lastcall"  # the ping after whose answer no call can be under way that has not come


class NativeConnection(asyncio.Protocol):
    """Made by a door for each connection that comes."""

    def __init__(self, door: NativeListener, *, lives_s: float) -> None:
        self.longest = door.longest
        self.gate = door.gate
        self.crowded: set[NativeCall] = set()
        self.begun: list[NativeCall] = []  # as tasks, in this turn of the event loop; most end in it, too
        self.peer = "unknown"  # its address, as gRPC writes it
        self.names: tuple[bytes, ...] = ()  # in its verified certificate; empty without one
        self._door = door
        self._h2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        self._batching = Batching(self._h2)
        self._calls: dict[int, NativeCall] = {}
        self._unheard: set[int] = set()  # streams that we have ended, and their peers have not
        self._is_flush_due = False
        self._is_paused = False
        self._is_lost = False
        self._is_leaving = False
        self._loop = asyncio.get_running_loop()
        self._lives_s = lives_s

    # --- what the event loop tells it -------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.peer, self.names = peer_of(transport), names_of(transport)  # once, however many calls come
        self._door.connections.add(self)
        self._h2.initiate_connection(_SETTINGS)
        self._h2.set_local_window_size(CONNECTION_WINDOW_BYTES)
        self._watch = Keepalive(self._ping, self.drop)
        self._parting = self._loop.call_later(self._lives_s, self.leave)
        self.flush()
        if self._door.is_stopping:  # its TLS handshake took that long, and nobody else would part with it
            self.end(STOPPING)
            self.drop()

    def data_received(self, data: bytes) -> None:
        if self._is_lost:
            return
        self._watch.has_heard = True
        try:
            self._h2.receive_data(data)
        except ngh2.NGH2Error:
            self.drop()
            return
        was_flush_due, self._is_flush_due = self._is_flush_due, True  # once, after all that comes of this
        self._take_in(self._h2.events())
        if self.begun:
            self._is_flush_due = was_flush_due
            self._flush_soon()  # most have answered by then
        elif not was_flush_due:
            self._flush_due()

    def _take_in(self, events: Sequence[ngh2.Event]) -> None:
        for event in events:
            if type(event) is DataReceived:
                self._data(event)
            elif type(event) is RequestReceived:
                self._request(event)
            elif type(event) is StreamClosed or type(event) is ngh2.StreamReset:
                self._closed(event.stream_id)
            elif type(event) is ngh2.TrailersReceived:
                if (call := self._calls.get(event.stream_id)) is not None:
                    call.hear_out()
            elif type(event) is ngh2.PingAcknowledged and event.opaque_data == _LAST_CALLS:
                with _unless_over:
                    self._h2.send_goaway()

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc  # who is gone, is gone
        self._is_lost = True
        self._watch.stop()
        self._parting.cancel()
        for call in list(self._calls.values()):
            call.lose()
        self._calls.clear()
        self.crowded.clear()
        self._door.left(self)

    def remember(self, task: asyncio.Task[None]) -> None:
        """The handler of a lost call still has to clean up."""
        self._door.remember(task)

    # --- what comes -------------------------------------------------------------------------------

    def _request(self, event: RequestReceived) -> None:
        stream_id, headers = event.stream_id, event.headers
        fields = dict(headers[::-1])  # of several with one name the first one counts
        method = self._door.methods.find(fields.get(b":path", b""))
        rejection = http_rejection(fields)
        if method is None or rejection:
            self._refuse(stream_id, rejection or _UNKNOWN_METHOD, is_whole=event.end_stream)
            return
        call = self._calls[stream_id] = NativeCall(self, stream_id, method, headers)
        call.begin(fields)
        if event.end_stream:
            call.hear_out()

    def _refuse(self, stream_id: int, response: Sequence[Header], *, is_whole: bool) -> None:
        with _unless_over:
            self._h2.send_response(stream_id, response, end_stream=True)
        if not is_whole:
            self._unheard.add(stream_id)

    def _data(self, event: DataReceived) -> None:
        call = self._calls.get(event.stream_id)
        if call is None:  # its answer has crossed with this
            self.give_room(event.stream_id, len(event.data))
        else:
            call.hear(event.data, is_last=event.end_stream)

    def _closed(self, stream_id: int) -> None:
        self._unheard.discard(stream_id)
        call = self._calls.pop(stream_id, None)
        if call is not None:
            call.lose()

    # --- what goes --------------------------------------------------------------------------------

    def give_room(self, stream_id: int, size: int) -> None:
        """The peer may send that many bytes more."""
        if not self._is_lost:
            self._batching.give_room(stream_id, size)
            self._flush_soon()

    def send_headers(self, call: NativeCall, metadata: Metadata) -> None:
        """Before any answer of the call."""
        if self._is_lost or call.has_answered:
            return
        call.has_answered = True
        with _unless_over:
            self._h2.send_response(call.stream_id, [*ANSWER, *metadata_to_wire(metadata)])
        self._flush_soon()

    def send_message(self, stream_id: int, message: bytes) -> int:
        """How many bytes that makes."""
        data = framed(message)
        if not self._is_lost:
            self._batching.send(stream_id, data)
            self._flush_soon()
        return len(data)

    def send_only_answer(self, call: NativeCall, message: bytes) -> None:
        """All of a call that went well: headers, the answer, and that it is done."""
        self._calls.pop(call.stream_id, None)
        if self._is_lost:
            return
        h2, stream_id = self._h2, call.stream_id
        try:
            h2.send_response(stream_id, ANSWER)
            h2.send_data(stream_id, framed(message))
            h2.send_trailers(stream_id, DONE)
        except ngh2.NGH2Error:  # its peer is gone, of which we hear next
            return
        self._flush_soon()

    def end_call(self, call: NativeCall, code: int, details: str, trailing: Metadata) -> None:
        """The last that the peer hears of it."""
        stream_id, status = call.stream_id, status_to_wire(code, details, trailing)
        self._calls.pop(stream_id, None)
        if self._is_lost:
            return
        self._batching.hand_over()
        with _unless_over:
            if call.has_answered:
                self._h2.send_trailers(stream_id, status)
            else:
                self._h2.send_response(stream_id, [*ANSWER, *status], end_stream=True)
            if not call.is_heard_out:
                self._unheard.add(stream_id)
        self._flush_soon()

    def unsent_bytes(self, stream_id: int) -> int:
        """Of a call's answers: those for which the peer or the socket has no room yet."""
        if self._is_lost:
            return 0
        self._batching.hand_over()
        try:
            return self._h2.queued_body_size(stream_id)
        except ngh2.NGH2Error:
            return 0

    def _flush_soon(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush_due)

    def _flush_due(self) -> None:
        self._is_flush_due = False
        if self.begun:
            begun, self.begun = self.begun, []
            for call in begun:
                call.watch_time()
        self.flush()

    def flush(self) -> None:
        """Sends what the peer and the socket have room for."""
        h2 = self._h2
        if not self._is_lost:
            self._batching.hand_over()
        while self._may_write() and (data := h2.data_to_send(SENT_AT_ONCE_BYTES)):
            self._transport.write(data)
        if not self._may_write():
            return
        if self.crowded:
            self.crowded = {call for call in self.crowded if not call.look_for_room()}
        if self._unheard:
            self._end_unheard()
        if not (h2.want_read or h2.want_write):  # the last call after a farewell has ended
            self._close()

    def _may_write(self) -> bool:
        """Changes with each write."""
        return not (self._is_paused or self._is_lost)

    def _end_unheard(self) -> None:
        """Who has the whole answer need not send the rest of the question."""
        told = [stream_id for stream_id in self._unheard if not self.unsent_bytes(stream_id)]
        for stream_id in told:
            self._unheard.discard(stream_id)
            with _unless_over:
                self._h2.reset_stream(stream_id, ngh2.ErrorCode.NO_ERROR)
        if data := self._h2.data_to_send():
            self._transport.write(data)

    # --- its end ----------------------------------------------------------------------------------

    def leave(self) -> None:
        """Takes no new calls, which their callers bring to another connection, and closes after the last one. Idempotent."""
        if not (self._is_leaving or self._is_lost):
            self._is_leaving = True
            with _unless_over:
                self._h2.send_shutdown_notice()
                self._h2.ping(_LAST_CALLS)
            self.flush()

    def end(self, why: str) -> None:
        """Ends the calls that are left, and closes."""
        for call in list(self._calls.values()):
            call.lose(grpc.StatusCode.UNAVAILABLE, why)
        if not self._is_lost:
            self.flush()  # their statuses, before which the next word would come
            with _unless_over:
                self._h2.terminate_connection()
            self.flush()
            self._is_lost = True
            self._close()

    def _close(self) -> None:
        """Only once: a TLS transport of asyncio's that is closed again can no longer be aborted, should its peer never say goodbye."""
        if not self._transport.is_closing():
            self._transport.close()

    def drop(self) -> None:
        """Nothing more is read or written."""
        self._is_lost = True
        self._transport.abort()

    def _ping(self) -> None:
        with _unless_over:
            self._h2.ping()
        self.flush()
