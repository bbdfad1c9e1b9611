"""One server-side HTTP/2 connection. Moves bytes between the socket and libnghttp2, and dispatches events to calls.

Output is flushed once per event loop iteration, for all calls together. Output that the socket cannot take stays in libnghttp2, where it
counts towards backpressure. A connection that violates HTTP/2 is dropped.
"""

import asyncio
import contextlib
import ipaddress
import ssl
from collections.abc import Sequence
from typing import Final, Protocol, cast
from urllib.parse import quote

import grpc
import ngh2
from ngh2 import DataReceived, RequestReceived, StreamClosed

from roost.infra.auth.callers import certificate_names
from roost.infra.auth.revocations import RevokedCertificates, drop_when_revoked
from roost.infra.rpc.channels import MAX_HEADERS_BYTES, SERVER_KEEPALIVE_TIMEOUT_S
from roost.infra.rpc.h2.keepalive import Keepalive
from roost.infra.rpc.h2.messages import (
    OK_TRAILERS,
    RESPONSE_HEADERS,
    Header,
    Metadata,
    framed,
    http_rejection,
    metadata_to_wire,
    status_to_wire,
)
from roost.infra.rpc.h2.server.call import NativeCall, ServerCallTransport
from roost.infra.rpc.h2.server.methods import Methods
from roost.infra.rpc.h2.windows import CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES
from roost.infra.rpc.receive_limit import ReceiveLimiter

MAX_CALLS: Final = 10_000  # concurrent calls per connection; the client queues the rest
# On a connection with many calls, a stream's later messages wait this long for others: one write then carries the tokens of many streams.
BATCH_S: Final = 0.003
BATCH_MIN_CALLS: Final = 8
WRITE_CHUNK_BYTES: Final = 256 * 1024
RESET_RATE_LIMIT: Final = (10_000, 1_000)  # stream reset limit (burst, per second); legitimate clients with short deadlines reset hundreds
_SETTINGS: Final = {
    ngh2.Setting.MAX_CONCURRENT_STREAMS: MAX_CALLS,
    ngh2.Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
    ngh2.Setting.MAX_HEADER_LIST_SIZE: MAX_HEADERS_BYTES,
    ngh2.Setting.MAX_FRAME_SIZE: STREAM_WINDOW_BYTES,  # one event for what the default splits into 4
}
_CONFIGURATION: Final = ngh2.Configuration(
    auto_window_update=False,
    stream_reset_rate_limit=RESET_RATE_LIMIT,
    max_inbound_header_list_size=MAX_HEADERS_BYTES,
    max_inbound_header_count=256,
)
_ignore_closed: Final = contextlib.suppress(ngh2.NGH2Error)  # the stream or connection may have closed before its event is handled
_UNKNOWN_METHOD: Final = (*RESPONSE_HEADERS, *status_to_wire(grpc.StatusCode.UNIMPLEMENTED.value[0], "Method not found!"))
STOPPING: Final = "the server is stopping"
_SHUTDOWN_PING: Final = b"lastcall"  # graceful shutdown ping: its ack proves that no new call is in transit


class Batching:
    """Buffers outgoing data and window updates for the HTTP/2 stream that was used last. Output for a closed stream is dropped.

    One libnghttp2 call per message would add 5% to a scheduling call. Call `flush` before sending on the socket, ending a stream or reading
    a stream's queued size.
    """

    def __init__(self, h2: ngh2.Connection) -> None:
        self._h2 = h2
        self._messages: list[bytes] = []
        self._messages_stream_id = 0
        self._window_bytes = 0
        self._window_stream_id = 0

    def send(self, stream_id: int, data: bytes) -> None:
        """Append data to a stream's output."""
        if stream_id != self._messages_stream_id:
            self._flush_messages()
            self._messages_stream_id = stream_id
        self._messages.append(data)

    def grant_window(self, stream_id: int, size: int) -> None:
        """Let the peer send `size` more bytes on a stream."""
        if stream_id != self._window_stream_id:
            self._flush_window()
            self._window_stream_id = stream_id
        self._window_bytes += size

    def flush(self) -> None:
        """Pass all buffered data and window updates to libnghttp2."""
        self._flush_messages()
        self._flush_window()

    def _flush_messages(self) -> None:
        if self._messages:
            data = b"".join(self._messages)
            self._messages.clear()
            try:
                self._h2.send_data(self._messages_stream_id, data)
            except ngh2.NGH2Error:
                return

    def _flush_window(self) -> None:
        if self._window_bytes:
            size, self._window_bytes = self._window_bytes, 0
            try:
                self._h2.acknowledge_received_data(size, self._window_stream_id)
            except ngh2.NGH2Error:
                return


class ConnectionOwner(Protocol):
    """The interface that an accepted HTTP/2 connection needs from its gRPC server."""

    methods: Methods
    max_message_bytes: int
    limiter: ReceiveLimiter
    connections: set[NativeConnection]
    is_port_closed: bool
    is_stopping: bool
    is_for_applications: bool
    revoked: RevokedCertificates | None

    def connection_closed(self, connection: NativeConnection) -> None:
        """Forget a closed connection."""

    def track_cancelled(self, task: asyncio.Task[None]) -> None:
        """Track a cancelled handler until it has cleaned up."""


class NativeConnection(ServerCallTransport):
    """The asyncio protocol of one accepted connection. `retired` is set once it takes no new calls."""

    def __init__(self, listener: ConnectionOwner, *, max_age_s: float) -> None:
        super().__init__(listener.max_message_bytes, listener.limiter)
        self._listener = listener
        self._h2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        self._batching = Batching(self._h2)
        self._calls: dict[int, NativeCall] = {}
        self._half_closed: set[int] = set()  # streams that the server has ended but the client has not
        self._is_flush_due = False
        self._is_batch_due = False
        self._is_paused = False
        self._is_lost = False
        self._is_draining = False
        self._loop = asyncio.get_running_loop()
        self._max_age_s = max_age_s
        self.retired = asyncio.Event()

    @property
    def own_host(self) -> str:
        """This machine's address in the connection, or "" if it has closed."""
        own = None if self._is_lost else self._transport.get_extra_info("sockname")
        return str(own[0]) if own else ""

    # --- asyncio.Protocol -------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.peer, self.names = peer_address(transport), peer_certificate_names(transport)  # once per connection
        self._listener.connections.add(self)
        self._h2.initiate_connection(_SETTINGS)
        self._h2.set_local_window_size(CONNECTION_WINDOW_BYTES)
        self._keepalive = Keepalive(self._ping, self.drop, SERVER_KEEPALIVE_TIMEOUT_S)
        self._max_age_timer = self._loop.call_later(self._max_age_s, self.drain)
        self.flush()
        if self._listener.is_stopping:  # shutdown began during the TLS handshake, so `stop` missed this connection
            self.end(STOPPING)
            self.drop()
        elif self._listener.is_port_closed:
            self.drain()
        drop_when_revoked(transport, self._listener.revoked, self.drop)

    def data_received(self, data: bytes) -> None:
        if self._is_lost:
            return
        self._keepalive.has_received = True
        try:
            self._h2.receive_data(data)
        except ngh2.NGH2Error:
            self.drop()
            return
        was_flush_due, self._is_flush_due = self._is_flush_due, True  # flush once, after all events
        self._handle_events(self._h2.events())
        if self.started_calls:
            self._is_flush_due = was_flush_due
            self._flush_soon()  # most new calls will have responded by then
        elif not was_flush_due:
            self._flush_due()

    def _handle_events(self, events: Sequence[ngh2.Event]) -> None:
        for event in events:
            if type(event) is DataReceived:
                self._on_data(event)
            elif type(event) is RequestReceived:
                self._on_request(event)
            elif type(event) is StreamClosed or type(event) is ngh2.StreamReset:
                self._on_closed(event.stream_id)
            elif type(event) is ngh2.TrailersReceived:
                if (call := self._calls.get(event.stream_id)) is not None:
                    call.receive_end()
            elif type(event) is ngh2.PingAcknowledged and event.opaque_data == _SHUTDOWN_PING:
                with _ignore_closed:
                    self._h2.send_goaway()

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self._is_lost = True
        self.retired.set()
        self._keepalive.stop()
        self._max_age_timer.cancel()
        for call in list(self._calls.values()):
            call.terminate()
        self._calls.clear()
        self.blocked_calls.clear()
        self._listener.connection_closed(self)

    def track_cancelled(self, task: asyncio.Task[None]) -> None:
        self._listener.track_cancelled(task)

    # --- receiving --------------------------------------------------------------------------------

    def _on_request(self, event: RequestReceived) -> None:
        stream_id, headers = event.stream_id, event.headers
        fields = dict(headers[::-1])  # the first of duplicate headers wins
        method = self._listener.methods.find(fields.get(b":path", b""))
        rejection = http_rejection(fields)
        if method is None or rejection:
            self._reject(stream_id, rejection or _UNKNOWN_METHOD, is_request_complete=event.end_stream)
            return
        call = self._calls[stream_id] = NativeCall(self, stream_id, method, headers)
        call.begin(fields)
        if event.end_stream:
            call.receive_end()

    def _reject(self, stream_id: int, response: Sequence[Header], *, is_request_complete: bool) -> None:
        with _ignore_closed:
            self._h2.send_response(stream_id, response, end_stream=True)
        if not is_request_complete:
            self._half_closed.add(stream_id)

    def _on_data(self, event: DataReceived) -> None:
        call = self._calls.get(event.stream_id)
        if call is None:  # the call has already ended
            self.grant_window(event.stream_id, len(event.data))
        else:
            call.receive_data(event.data, is_last=event.end_stream)

    def _on_closed(self, stream_id: int) -> None:
        self._half_closed.discard(stream_id)
        call = self._calls.pop(stream_id, None)
        if call is not None:
            call.terminate()

    # --- sending ----------------------------------------------------------------------------------

    def grant_window(self, stream_id: int, size: int) -> None:
        if not self._is_lost:
            self._batching.grant_window(stream_id, size)
            self._flush_soon()

    def widen_window(self, stream_id: int, size: int) -> None:
        if not self._is_lost:
            with _ignore_closed:
                self._h2.set_local_window_size(size, stream_id=stream_id)
            self._flush_soon()

    def send_headers(self, call: NativeCall, metadata: Metadata) -> None:
        if self._is_lost or call.has_sent_headers:
            return
        call.has_sent_headers = True
        with _ignore_closed:
            self._h2.send_response(call.stream_id, [*RESPONSE_HEADERS, *metadata_to_wire(metadata)])
        self._flush_soon()

    def send_message(self, stream_id: int, message: bytes, *, may_batch: bool) -> int:
        data = framed(message)
        if not self._is_lost:
            self._batching.send(stream_id, data)
            if not may_batch or len(self._calls) < BATCH_MIN_CALLS:
                self._flush_soon()
            elif not self._is_batch_due:
                self._is_batch_due = True
                self._loop.call_later(BATCH_S, self._flush_batch)
        return len(data)

    def _flush_batch(self) -> None:
        self._is_batch_due = False
        self.flush()

    def send_unary_response(self, call: NativeCall, message: bytes) -> None:
        self._calls.pop(call.stream_id, None)
        if self._is_lost:
            return
        h2, stream_id = self._h2, call.stream_id
        try:
            h2.send_response(stream_id, RESPONSE_HEADERS)
            h2.send_data(stream_id, framed(message))
            h2.send_trailers(stream_id, OK_TRAILERS)
        except ngh2.NGH2Error:  # the stream has closed; its event follows
            return
        self._flush_soon()

    def end_call(self, call: NativeCall, code: int, details: str, trailing: Metadata) -> None:
        stream_id, status = call.stream_id, status_to_wire(code, details, trailing)
        self._calls.pop(stream_id, None)
        if self._is_lost:
            return
        self._batching.flush()
        with _ignore_closed:
            if call.has_sent_headers:
                self._h2.send_trailers(stream_id, status)
            else:
                self._h2.send_response(stream_id, [*RESPONSE_HEADERS, *status], end_stream=True)
            if not call.is_request_complete:
                self._half_closed.add(stream_id)
        self._flush_soon()

    def unsent_bytes(self, stream_id: int) -> int:
        if self._is_lost:
            return 0
        self._batching.flush()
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
        if self.started_calls:
            started_calls, self.started_calls = self.started_calls, []
            for call in started_calls:
                call.start_deadline_timer()
        self.flush()

    def flush(self) -> None:
        h2 = self._h2
        if not self._is_lost:
            self._batching.flush()
        while self._may_write() and (data := h2.data_to_send(WRITE_CHUNK_BYTES)):
            self._transport.write(data)
        if not self._may_write():
            return
        if self.blocked_calls:
            self.blocked_calls = {call for call in self.blocked_calls if not call.wake_if_writable()}
        if self._half_closed:
            self._reset_half_closed()
        if not (h2.want_read or h2.want_write):  # the last call after GOAWAY has ended
            self._close()

    def _may_write(self) -> bool:
        """Return whether the socket accepts more data now. Check again after each write, which may fill the socket's buffer."""
        return not (self._is_paused or self._is_lost)

    def _reset_half_closed(self) -> None:
        """Reset streams whose response is fully sent, so that the client stops sending its request."""
        finished = [stream_id for stream_id in self._half_closed if not self.unsent_bytes(stream_id)]
        for stream_id in finished:
            self._half_closed.discard(stream_id)
            with _ignore_closed:
                self._h2.reset_stream(stream_id, ngh2.ErrorCode.NO_ERROR)
        if data := self._h2.data_to_send():
            self._transport.write(data)

    # --- closing ----------------------------------------------------------------------------------

    def drain(self) -> None:
        """Start a graceful shutdown: new calls go to another connection, and this one closes after its last call. Idempotent."""
        if not (self._is_draining or self._is_lost):
            self._is_draining = True
            self.retired.set()
            with _ignore_closed:
                self._h2.send_shutdown_notice()
                self._h2.ping(_SHUTDOWN_PING)
            self.flush()

    def end(self, why: str) -> None:
        """End the remaining calls with UNAVAILABLE, and close the connection."""
        for call in list(self._calls.values()):
            call.terminate(grpc.StatusCode.UNAVAILABLE, why)
        if not self._is_lost:
            self.flush()  # send the statuses first, or GOAWAY would overtake them
            with _ignore_closed:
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

    def _ping(self) -> bool:
        """Ping a member of the cluster that has calls open. TCP keepalive checks the other connections, without the peer's process."""
        if self._listener.is_for_applications or not self._calls:
            return False
        with _ignore_closed:
            self._h2.ping()
        self.flush()
        return True


def peer_address(transport: asyncio.BaseTransport) -> str:
    """Return the peer's address as gRPC does, e.g. ipv4:10.0.0.1:5000 or ipv6:%5B::1%5D:5000, or "unknown" if it has disconnected."""
    name = cast("tuple[str, int] | None", transport.get_extra_info("peername"))
    if not name:
        return "unknown"
    host, port = name[:2]
    address = ipaddress.ip_address(host.partition("%")[0])
    address = getattr(address, "ipv4_mapped", None) or address
    return f"ipv4:{address}:{port}" if address.version == 4 else f"ipv6:{quote(f'[{host}]', safe=':')}:{port}"


def peer_certificate_names(transport: asyncio.BaseTransport) -> tuple[bytes, ...]:
    """Return the subject alternative names of the peer's verified certificate, or () if it sent none."""
    session = cast("ssl.SSLObject | None", transport.get_extra_info("ssl_object"))
    certificate = None if session is None else session.getpeercert()
    return certificate_names(certificate) if certificate else ()
