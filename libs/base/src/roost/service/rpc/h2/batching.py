"""Coalesce a stream's consecutive writes and window updates. One libnghttp2 call per message would add 5% to a scheduling call.

Call `flush` before sending on the socket, ending a stream or reading a stream's queued size.
"""

import ngh2


class Batching:
    """Buffers outgoing data and window updates for the HTTP/2 stream that was used last. Output for a closed stream is dropped."""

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
