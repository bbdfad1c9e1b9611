"""What is written to a connection in one turn of the event loop leaves together, as with TCP_CORK.

A write to a socket takes as long as everything else that a token costs. A gateway that falls behind has several tokens of a stream at hand,
and so catches up the faster the further behind it is. One that keeps up writes each token in the turn after it came.
"""

from __future__ import annotations

import asyncio
from typing import Final

HELD_BYTES: Final = 16 * 1024  # beyond it the socket hears of them at once, and can tell their writer to pause


class CorkedTransport:
    """In a transport's place. State: the bytes that it has not been given yet. Invariant: they go before it is closed."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._soon = asyncio.get_running_loop().call_soon
        self._held: list[bytes] = []
        self._held_bytes = 0

    def write(self, data: bytes) -> None:
        """They leave after those before them, in the next turn at the latest."""
        if self._held_bytes + len(data) >= HELD_BYTES:
            self._flush()
            self._transport.write(data)
            return
        if not self._held:
            self._soon(self._flush)
        self._held.append(data)
        self._held_bytes += len(data)

    def close(self) -> None:
        """When all that was written has left."""
        self._flush()
        self._transport.close()

    def _flush(self) -> None:
        held = b"".join(self._held)
        self._held.clear()
        self._held_bytes = 0
        if held and not self._transport.is_closing():
            self._transport.write(held)

    def __getattr__(self, name: str) -> object:
        return getattr(self._transport, name)

    def __repr__(self) -> str:
        return f"<CorkedTransport {self._held_bytes} bytes held for {self._transport!r}>"
