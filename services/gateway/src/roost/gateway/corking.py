"""Batch the writes to a connection into one socket write per event loop iteration, like TCP_CORK.

Socket writes are half of the gateway's work per token. An overloaded gateway has several tokens ready per stream, so batching them helps it
catch up. Otherwise, the only effect is that each token is sent 1 iteration later.
"""

import asyncio
from typing import Final

MAX_BUFFERED_BYTES: Final = 16 * 1024  # larger writes go straight to the transport, so that it can apply backpressure


class CorkedTransport:
    """Wraps a transport and buffers small writes. The buffer is flushed before the transport closes."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._soon = asyncio.get_running_loop().call_soon
        self._buffer: list[bytes] = []
        self._buffered_bytes = 0

    def write(self, data: bytes) -> None:
        """Buffer data, and send it in order no later than the next loop iteration."""
        if self._buffered_bytes + len(data) >= MAX_BUFFERED_BYTES:
            self._flush()
            self._transport.write(data)
            return
        if not self._buffer:
            self._soon(self._flush)
        self._buffer.append(data)
        self._buffered_bytes += len(data)

    def close(self) -> None:
        """Flush the buffer and close the transport."""
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        data = b"".join(self._buffer)
        self._buffer.clear()
        self._buffered_bytes = 0
        if data and not self._transport.is_closing():
            self._transport.write(data)

    def __getattr__(self, name: str) -> object:
        return getattr(self._transport, name)

    def __repr__(self) -> str:
        return f"<CorkedTransport {self._buffered_bytes} bytes buffered for {self._transport!r}>"
