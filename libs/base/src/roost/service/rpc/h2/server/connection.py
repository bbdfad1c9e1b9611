"""One server-side HTTP/2 connection. Moves bytes between the socket and libnghttp2, and dispatches events to calls.

Output is flushed once per event loop iteration, for all calls together. Output that the socket cannot take stays in libnghttp2, where it
counts towards backpressure. A connection that violates HTTP/2 is dropped.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final, Protocol, cast

import grpc
import ngh2
from ngh2 import DataReceived, RequestReceived, StreamClosed

from roost.service.rpc.channels import MAX_HEADERS_BYTES
from roost.service.rpc.h2.batching import Batching
from roost.service.rpc.h2.headers import ANSWER, DONE, Header, Metadata, http_rejection, metadata_to_wire, status_to_wire
from roost.service.rpc.h2.keepalive import Keepalive
from roost.service.rpc.h2.messages import framed
from roost.service.rpc.h2.server.call import NativeCall, ServerCallTransport
from roost.service.rpc.h2.server.identity import names_of, peer_of
from roost.service.rpc.h2.server.methods import Methods
from roost.service.rpc.receive_limit import ReceiveLimiter

MAX_CALLS: Final = 10_000  # concurrent calls per connection; the client queues the rest
STREAM_WINDOW_BYTES: Final = 64 * 1024  # unread bytes that a peer may send per call
CONNECTION_WINDOW_BYTES: Final = 2**31 - 1  # effectively unlimited, so that one slow call cannot block the others
SENT_AT_ONCE_BYTES: Final = 256 * 1024
RESETS: Final = (10_000, 1_000)  # stream reset limit (burst, per second); legitimate clients with short deadlines reset hundreds
_SETTINGS: Final = {
    ngh2.Setting.MAX_CONCURRENT_STREAMS: MAX_CALLS,
    ngh2.Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
    ngh2.Setting.MAX_HEADER_LIST_SIZE: MAX_HEADERS_BYTES,
}
_CONFIGURATION: Final = ngh2.Configuration(
    auto_window_update=False, stream_reset_rate_limit=RESETS, max_inbound_header_list_size=MAX_HEADERS_BYTES, max_inbound_header_count=256
)
_unless_over: Final = contextlib.suppress(ngh2.NGH2Error)  # the stream or connection may have closed before its event is handled
_UNKNOWN_METHOD: Final = (*ANSWER, *status_to_wire(grpc.StatusCode.UNIMPLEMENTED.value[0], "Method not found!"))
STOPPING: Final = "the server is stopping"
_LAST_CALLS: Final = b"lastcall"  # graceful shutdown ping: its ack proves that no new call is in transit


class ConnectionOwner(Protocol):
    """The part of a listener that its connections use."""

    methods: Methods
    longest: int
    gate: ReceiveLimiter
    connections: set[NativeConnection]
    is_stopping: bool

    def left(self, connection: NativeConnection) -> None:
        """Forget a closed connection."""

    def remember(self, task: asyncio.Task[None]) -> None:
        """Track a cancelled handler until it has cleaned up."""


class NativeConnection(ServerCallTransport):
    """The asyncio protocol of one accepted connection."""

    def __init__(self, door: ConnectionOwner, *, lives_s: float) -> None:
        super().__init__(door.longest, door.gate)
        self._door = door
        self._h2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        self._batching = Batching(self._h2)
        self._calls: dict[int, NativeCall] = {}
        self._unheard: set[int] = set()  # streams that the server has ended but the client has not
        self._is_flush_due = False
        self._is_paused = False
        self._is_lost = False
        self._is_leaving = False
        self._loop = asyncio.get_running_loop()
        self._lives_s = lives_s

    # --- asyncio.Protocol -------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.peer, self.names = peer_of(transport), names_of(transport)  # once per connection
        self._door.connections.add(self)
        self._h2.initiate_connection(_SETTINGS)
        self._h2.set_local_window_size(CONNECTION_WINDOW_BYTES)
        self._watch = Keepalive(self._ping, self.drop)
        self._parting = self._loop.call_later(self._lives_s, self.leave)
        self.flush()
        if self._door.is_stopping:  # shutdown began during the TLS handshake, so `stop` missed this connection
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
        was_flush_due, self._is_flush_due = self._is_flush_due, True  # flush once, after all events
        self._take_in(self._h2.events())
        if self.begun:
            self._is_flush_due = was_flush_due
            self._flush_soon()  # most new calls will have responded by then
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
        del exc
        self._is_lost = True
        self._watch.stop()
        self._parting.cancel()
        for call in list(self._calls.values()):
            call.lose()
        self._calls.clear()
        self.crowded.clear()
        self._door.left(self)

    def remember(self, task: asyncio.Task[None]) -> None:
        self._door.remember(task)

    # --- receiving --------------------------------------------------------------------------------

    def _request(self, event: RequestReceived) -> None:
        stream_id, headers = event.stream_id, event.headers
        fields = dict(headers[::-1])  # the first of duplicate headers wins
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
        if call is None:  # the call has already ended
            self.give_room(event.stream_id, len(event.data))
        else:
            call.hear(event.data, is_last=event.end_stream)

    def _closed(self, stream_id: int) -> None:
        self._unheard.discard(stream_id)
        call = self._calls.pop(stream_id, None)
        if call is not None:
            call.lose()

    # --- sending ----------------------------------------------------------------------------------

    def give_room(self, stream_id: int, size: int) -> None:
        if not self._is_lost:
            self._batching.give_room(stream_id, size)
            self._flush_soon()

    def send_headers(self, call: NativeCall, metadata: Metadata) -> None:
        if self._is_lost or call.has_answered:
            return
        call.has_answered = True
        with _unless_over:
            self._h2.send_response(call.stream_id, [*ANSWER, *metadata_to_wire(metadata)])
        self._flush_soon()

    def send_message(self, stream_id: int, message: bytes) -> int:
        data = framed(message)
        if not self._is_lost:
            self._batching.send(stream_id, data)
            self._flush_soon()
        return len(data)

    def send_only_answer(self, call: NativeCall, message: bytes) -> None:
        self._calls.pop(call.stream_id, None)
        if self._is_lost:
            return
        h2, stream_id = self._h2, call.stream_id
        try:
            h2.send_response(stream_id, ANSWER)
            h2.send_data(stream_id, framed(message))
            h2.send_trailers(stream_id, DONE)
        except ngh2.NGH2Error:  # the stream has closed; its event follows
            return
        self._flush_soon()

    def end_call(self, call: NativeCall, code: int, details: str, trailing: Metadata) -> None:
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
        if not (h2.want_read or h2.want_write):  # the last call after GOAWAY has ended
            self._close()

    def _may_write(self) -> bool:
        """Return whether the socket accepts data. Any write can change the result."""
        return not (self._is_paused or self._is_lost)

    def _end_unheard(self) -> None:
        """Reset streams whose response is fully sent, so that the client stops sending its request."""
        told = [stream_id for stream_id in self._unheard if not self.unsent_bytes(stream_id)]
        for stream_id in told:
            self._unheard.discard(stream_id)
            with _unless_over:
                self._h2.reset_stream(stream_id, ngh2.ErrorCode.NO_ERROR)
        if data := self._h2.data_to_send():
            self._transport.write(data)

    # --- closing ----------------------------------------------------------------------------------

    def leave(self) -> None:
        """Start a graceful shutdown: new calls go to another connection, and this one closes after its last call. Idempotent."""
        if not (self._is_leaving or self._is_lost):
            self._is_leaving = True
            with _unless_over:
                self._h2.send_shutdown_notice()
                self._h2.ping(_LAST_CALLS)
            self.flush()

    def end(self, why: str) -> None:
        """End the remaining calls with UNAVAILABLE, and close the connection."""
        for call in list(self._calls.values()):
            call.lose(grpc.StatusCode.UNAVAILABLE, why)
        if not self._is_lost:
            self.flush()  # send the statuses first, or GOAWAY would overtake them
            with _unless_over:
                self._h2.terminate_connection()
            self.flush()
            self._is_lost = True
            self._close()

    def _close(self) -> None:
        """Close the transport once. An asyncio TLS transport that is closed twice can no longer be aborted if its peer hangs."""
        if not self._transport.is_closing():
            self._transport.close()

    def drop(self) -> None:
        """Abort the connection immediately."""
        self._is_lost = True
        self._transport.abort()

    def _ping(self) -> None:
        with _unless_over:
            self._h2.ping()
        self.flush()
