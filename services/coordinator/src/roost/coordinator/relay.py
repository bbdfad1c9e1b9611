"""Join a caller's connection to one that a worker has opened. TLS runs between those two, so the coordinator only copies bytes."""

import asyncio
import secrets
import socket
from typing import Final, cast

from roost.cluster.errors import NoCapacity
from roost.infra.rpc.dial_out import TICKET_BYTES

TICKET_S: Final = 10.0
MAX_TICKETS: Final = 1024


class _End(asyncio.Protocol):
    """One of a relay's two connections. It is read only while the other can be written to."""

    def __init__(self) -> None:
        self.other: _End | None = None
        self.is_closed = asyncio.Event()
        self.transport: asyncio.Transport | None = None
        self._early = b""  # what has arrived before the other connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def join(self, other: _End) -> None:
        """Start copying to `other`."""
        self.other = other
        if self._early:
            self.data_received(self._early)
            self._early = b""
            other.resume_writing()

    def data_received(self, data: bytes) -> None:
        if self.other is None or self.other.transport is None:
            self._early += data
            cast("asyncio.Transport", self.transport).pause_reading()
        elif not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        if self.other is not None and self.other.transport is not None and not self.other.transport.is_closing():
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None and self.other.transport is not None and not self.other.transport.is_closing():
            self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self.is_closed.set()
        if self.other is not None and self.other.transport is not None:
            self.other.transport.close()  # after what it has buffered


class ConnectionRelay:
    """Pairs the two connections that present a ticket."""

    def __init__(self) -> None:
        self._tickets: dict[bytes, _End | None] = {}  # with the connection that has come first

    def issue(self) -> bytes:
        """Return a new ticket. Raises NoCapacity."""
        if len(self._tickets) >= MAX_TICKETS:
            raise NoCapacity(f"{MAX_TICKETS} connections to workers are being opened", TICKET_S)
        ticket = secrets.token_bytes(TICKET_BYTES)
        self._tickets[ticket] = None
        asyncio.get_running_loop().call_later(TICKET_S, self._expire, ticket)
        return ticket

    async def accept(self, connected: socket.socket, ticket: bytes) -> None:
        """Relay a connection until it closes. One with an unknown or used ticket is dropped. Raises OSError."""
        if ticket not in self._tickets:
            return
        transport, end = await asyncio.get_running_loop().connect_accepted_socket(_End, socket.socket(fileno=connected.detach()))
        try:
            if ticket not in self._tickets:
                return
            if (first := self._tickets[ticket]) is None:
                self._tickets[ticket] = end
            else:
                del self._tickets[ticket]
                if first.is_closed.is_set():
                    return
                first.other, end.other = end, first
                first.join(end)
                end.join(first)
            await end.is_closed.wait()
        finally:
            transport.abort()

    def _expire(self, ticket: bytes) -> None:
        if (first := self._tickets.pop(ticket, None)) is not None:
            first.is_closed.set()
