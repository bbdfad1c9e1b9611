"""One client-side HTTP/2 connection. Moves bytes between the socket and libnghttp2, and dispatches events to calls.

Output is flushed once per event loop iteration. Flow control is per call, so a slow reader blocks no other call. An idle connection that
fails a ping is dropped.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, cast

import grpc
import ngh2

from roost.infra.auth.callers import certificate_names
from roost.infra.auth.revocations import PeerCertificate, RevokedCertificates, drop_when_revoked, peer_certificate
from roost.infra.rpc.channels import KEEPALIVE_TIMEOUT_S, MAX_HEADERS_BYTES, MAX_MESSAGE_BYTES
from roost.infra.rpc.h2.client.call import ClientCallTransport, NativeResponseStream
from roost.infra.rpc.h2.keepalive import Keepalive, limit_backoff
from roost.infra.rpc.h2.messages import ACCEPTED_ENCODINGS, Header, framed
from roost.infra.rpc.h2.windows import CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, UNSENT_BYTES
from roost.infra.rpc.receive_limit import ReceiveLimiter

# A busy server replies in one batch per loop iteration, so it needs a large window. There is only 1 such stream per scheduler.
BIDI_WINDOW_BYTES: Final = 1024 * 1024
WRITE_CHUNK_BYTES: Final = 64 * 1024  # the transport buffers little more, because a new call waits behind that on a slow link
_SETTINGS: Final = {
    ngh2.Setting.ENABLE_PUSH: 0,
    ngh2.Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
    ngh2.Setting.MAX_HEADER_LIST_SIZE: MAX_HEADERS_BYTES,
}
_CONFIGURATION: Final = ngh2.Configuration(auto_window_update=False, max_inbound_header_list_size=MAX_HEADERS_BYTES)
_GRPC_HEADERS: Final = (
    (b"te", b"trailers"),
    (b"content-type", b"application/grpc"),
    (b"grpc-accept-encoding", ACCEPTED_ENCODINGS.encode()),
)
_MAX_TIMEOUT_VALUE: Final = 10**8  # grpc-timeout allows 8 digits
_ignore_closed: Final = contextlib.suppress(ngh2.NGH2Error)  # the stream or connection may have closed before its event is handled


class ClientConnection(ClientCallTransport):
    """The asyncio protocol of one connection. `ready` resolves on the server's SETTINGS frame, or fails with OSError."""

    def __init__(
        self, authority: str, scheme: str, *, on_retired: Callable[[ClientConnection], None], on_lost: Callable[[ClientConnection], None]
    ) -> None:
        """`on_retired` is called when the server sends GOAWAY, and `on_lost` when the connection closes."""
        super().__init__(MAX_MESSAGE_BYTES, ReceiveLimiter())
        self.on_retired = on_retired
        self.on_lost = on_lost
        self.names: tuple[bytes, ...] = ()  # in the server's certificate
        self.certificate: PeerCertificate | None = None
        self._closes_when_idle = False
        self._pong = asyncio.Event()
        self._pseudo_headers = ((b":method", b"POST"), (b":scheme", scheme.encode()), (b":authority", authority.encode()))
        self._h2 = ngh2.Connection(ngh2.Role.CLIENT, _CONFIGURATION)
        self._calls: dict[int, NativeResponseStream[object]] = {}
        self._is_flush_due = self._is_paused = self._is_lost = False
        self._is_made = False
        self.is_usable = True  # for new calls
        self._loop = asyncio.get_running_loop()
        self._flushed = asyncio.Event()
        self.ready: asyncio.Future[None] = self._loop.create_future()
        self._event_handlers = cast(
            "Mapping[type[ngh2.Event], Callable[[ngh2.Event], None]]",
            {
                ngh2.DataReceived: self._on_data,
                ngh2.ResponseReceived: self._on_response,
                ngh2.TrailersReceived: self._on_trailers,
                ngh2.StreamClosed: self._on_closed,
                ngh2.StreamReset: self._on_closed,
                ngh2.SettingsReceived: self._on_settings,
                ngh2.GoAwayReceived: self._on_goaway,
                ngh2.PingAcknowledged: self._on_pong,
            },
        )

    async def open(self, host: str, port: int, context: ssl.SSLContext | None) -> None:
        """Connect to a server. Raises OSError."""
        await self._attach(self._loop.create_connection(lambda: self, host, port, ssl=context))

    async def open_over(self, connected: socket.socket, context: ssl.SSLContext) -> None:
        """Start TLS on a socket, and take it over. The caller must check `names`, since there is no host name. Raises OSError."""
        await self._attach(self._loop.create_connection(lambda: self, sock=connected, ssl=context, server_hostname=""))

    async def _attach(self, connecting: Awaitable[object]) -> None:
        try:
            await connecting
        except asyncio.CancelledError:  # uvloop then closes the transport without calling `connection_lost`
            self._is_lost = True
            self.ready.cancel()
            if self._is_made:
                self._keepalive.stop()
            raise

    def drop_when_revoked(self, revoked: RevokedCertificates | None) -> None:
        """Fail the open connection and its calls if the server's certificate is revoked, now or later."""
        drop_when_revoked(self._transport, revoked, self.drop)

    def drop(self) -> None:
        """Fail the connection and its calls at once."""
        self._is_lost = True
        self.is_usable = False
        self._transport.abort()

    # --- asyncio.Protocol -------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(WRITE_CHUNK_BYTES)
        limit_backoff(transport.get_extra_info("socket"))
        self.names = certificate_names(transport.get_extra_info("peercert") or {})
        self.certificate = peer_certificate(transport.get_extra_info("peercert"))
        self._h2.initiate_connection(_SETTINGS)
        self._h2.set_local_window_size(CONNECTION_WINDOW_BYTES)
        self._keepalive = Keepalive(self._ping, self._transport.abort, KEEPALIVE_TIMEOUT_S)
        self._is_made = True
        self._flush()

    def data_received(self, data: bytes) -> None:
        if self._is_lost:
            return
        self._keepalive.has_received = True
        if self._is_flush_due:  # after a GOAWAY in `data`, libnghttp2 would drop the calls that have begun but are not sent
            self._flush()
        try:
            self._h2.receive_data(data)
        except ngh2.NGH2Error:
            self.drop()
            return
        self._is_flush_due = True  # flush once, after all events
        for event in self._h2.events():
            if (handler := self._event_handlers.get(type(event))) is not None:
                handler(event)
        self._flush()

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self.is_usable = False
        self._keepalive.stop()
        self._flushed.set()
        if not self.ready.done():
            self.ready.set_exception(exc if isinstance(exc, OSError) else ConnectionResetError("closed during the handshake"))
        self._pong.set()
        self.on_lost(self)
        calls, self._calls = self._calls, {}
        for call in calls.values():
            call.terminate(f"Socket closed{f': {exc}' if exc else ''}")

    def _on_data(self, event: ngh2.DataReceived) -> None:
        call = self._calls.get(event.stream_id)
        if call is None:  # the call was cancelled
            self.grant_window(event.stream_id, len(event.data))
        else:
            call.receive_data(event.data)

    def _on_response(self, event: ngh2.ResponseReceived) -> None:
        if (call := self._calls.get(event.stream_id)) is not None:
            if call.is_bidirectional:  # libnghttp2 knows a stream only after it has started
                with _ignore_closed:
                    self._h2.set_local_window_size(BIDI_WINDOW_BYTES, stream_id=event.stream_id)
            call.receive_headers(event.headers, is_last=event.end_stream)

    def _on_trailers(self, event: ngh2.TrailersReceived) -> None:
        if (call := self._calls.get(event.stream_id)) is not None:
            call.receive_trailers(event.headers)

    def _on_closed(self, event: ngh2.StreamClosed | ngh2.StreamReset) -> None:
        if (call := self._calls.pop(event.stream_id, None)) is not None:
            call.terminate("the server has reset the call")

    def _on_settings(self, event: ngh2.SettingsReceived) -> None:
        del event  # libnghttp2 applies the settings
        if not self.ready.done():
            self.ready.set_result(None)

    def _on_goaway(self, event: ngh2.GoAwayReceived) -> None:
        del event  # libnghttp2 resets the calls that the server will not process
        self.is_usable = False
        self.on_retired(self)

    def _on_pong(self, event: ngh2.PingAcknowledged) -> None:
        del event
        self._pong.set()

    # --- called by the channel and by calls -------------------------------------------------------

    def begin[Response](
        self, method: str, read: Callable[[bytes], Response], timeout_s: float | None, metadata: Sequence[Header]
    ) -> NativeResponseStream[Response]:
        """Start a call to `method` with an optional deadline, adding `metadata` to its headers."""
        headers = [*self._pseudo_headers, (b":path", method.encode()), *_GRPC_HEADERS, *metadata]
        if timeout_s is not None:
            headers.append((b"grpc-timeout", _timeout(timeout_s)))
        stream_id = self._h2.send_request(headers)
        call = NativeResponseStream(self, stream_id, read)
        self._calls[stream_id] = cast("NativeResponseStream[object]", call)
        if timeout_s is not None:
            call.timer = self._loop.call_later(timeout_s, call.fail, grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
        self._flush_soon()
        return call

    def send(self, stream_id: int, request: bytes, *, is_last: bool = False) -> None:
        with _ignore_closed:
            self._h2.send_data(stream_id, framed(request), end_stream=is_last)
        self._flush_soon()

    def is_writable(self, stream_id: int) -> bool:
        with _ignore_closed:
            return not self._is_lost and self._h2.queued_body_size(stream_id) <= UNSENT_BYTES
        return True

    async def next_flush(self) -> None:
        self._flushed.clear()
        await self._flushed.wait()

    def grant_window(self, stream_id: int, size: int) -> None:
        if self._is_lost:
            return
        try:
            self._h2.acknowledge_received_data(size, stream_id)
        except ngh2.NGH2Error:  # the stream is closed
            return
        self._flush_soon()

    def widen_window(self, stream_id: int, size: int) -> None:
        if not self._is_lost:
            with _ignore_closed:
                self._h2.set_local_window_size(size, stream_id=stream_id)
            self._flush_soon()

    def reset(self, stream_id: int) -> None:
        if self._calls.pop(stream_id, None) is not None and not self._is_lost:
            with _ignore_closed:
                self._h2.reset_stream(stream_id, ngh2.ErrorCode.CANCEL)
            self._flush_soon()

    async def check(self) -> bool:
        """Ping the server, wait for its reply, and return whether the connection still takes calls."""
        if self.is_usable:
            self._pong.clear()
            self._ping()
            await self._pong.wait()
        return self.is_usable

    def close_when_idle(self) -> None:
        """Close the connection after its last call."""
        self._closes_when_idle = True
        self._flush_soon()

    def close(self) -> None:
        """Cancel the remaining calls and close the connection."""
        if self._is_made and not self._is_lost:
            for call in list(self._calls.values()):
                call.cancel()
            with _ignore_closed:
                self._h2.terminate_connection()
            self._flush()
            self._transport.close()

    # --- sending ----------------------------------------------------------------------------------

    def _flush_soon(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        self._flushed.set()
        while not (self._is_paused or self._is_lost) and (data := self._h2.data_to_send(WRITE_CHUNK_BYTES)):
            self._transport.write(data)
        if self._is_lost:
            return
        is_finished = not (self._h2.want_read or self._h2.want_write)  # the last call after GOAWAY has ended
        if (is_finished or (self._closes_when_idle and not self._calls)) and not self._transport.is_closing():
            self._transport.close()

    def _ping(self) -> bool:
        with _ignore_closed:
            self._h2.ping()
        self._flush()
        return True


def _timeout(seconds: float) -> bytes:
    milliseconds = max(1, round(seconds * 1000))
    return b"%dm" % milliseconds if milliseconds < _MAX_TIMEOUT_VALUE else b"%dS" % min(milliseconds // 1000, _MAX_TIMEOUT_VALUE - 1)
