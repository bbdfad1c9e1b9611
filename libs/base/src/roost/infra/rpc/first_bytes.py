"""Sort a gRPC port's new connections by their first byte: TLS, plaintext HTTP/2, or the greeting of `dial_out`.

Envoy AI Gateway always connects to an endpoint picker by TLS and does not verify the certificate, so a plaintext port can accept TLS with
a self-signed one. Such a connection is unauthenticated, and the server treats it like a plaintext one.
"""

import asyncio
import socket
import ssl
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from roost.infra.rpc.dial_out import PREFIX, read_ticket
lazy from roost.infra.auth.certificates import self_signed_pem  # most processes never need the library's 10 MB

FIRST_BYTE_TIMEOUT_S: Final = 20.0  # TLS and HTTP/2 clients both send first
_TLS_HANDSHAKE: Final = b"\x16"  # the first byte of a TLS connection; an HTTP/2 connection starts with "P"

OnDialIn = Callable[[socket.socket, bytes], Awaitable[None]]
"""Handles a connection and its ticket. The socket is closed afterwards, unless it was detached. May raise OSError."""


class ConnectionSorter:
    """Looks at the first byte of each accepted connection. `context` is the port's TLS, if it requires that."""

    def __init__(
        self,
        create_protocol: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext | None,
        on_dial_in: OnDialIn | None,
        *,
        has_optional_tls: bool,
    ) -> None:
        self._create_protocol = create_protocol
        self._context = context
        self._on_dial_in = on_dial_in
        self._has_optional_tls = has_optional_tls and context is None
        self._undecided: set[asyncio.Task[None]] = set()

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for a new connection. Pass this method to `loop.create_server`."""
        return _SocketTaker(self._start)

    async def close(self) -> None:
        """Drop the connections that have sent nothing yet, are in their TLS handshake, or are with `on_dial_in`."""
        for task in self._undecided:
            task.cancel()
        await asyncio.gather(*self._undecided, return_exceptions=True)

    def _start(self, connection: socket.socket) -> None:
        task = asyncio.create_task(self._attach(connection))
        self._undecided.add(task)
        task.add_done_callback(self._undecided.discard)
        task.add_done_callback(lambda _: connection.close())

    async def _attach(self, connection: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):  # a timeout, a reset or a failed handshake
            connection.setblocking(False)
            first = await _peek(connection)
            if first == PREFIX[:1] and self._on_dial_in is not None:
                ticket = await asyncio.wait_for(read_ticket(connection), FIRST_BYTE_TIMEOUT_S)
                await self._on_dial_in(connection, ticket)
            elif first:
                context = _self_signed_context() if self._has_optional_tls and first == _TLS_HANDSHAKE else self._context
                await loop.connect_accepted_socket(self._create_protocol, socket.socket(fileno=connection.detach()), ssl=context)


async def _peek(connection: socket.socket) -> bytes:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), readable.set)
    try:
        await asyncio.wait_for(readable.wait(), FIRST_BYTE_TIMEOUT_S)
    finally:
        loop.remove_reader(connection.fileno())
    return connection.recv(1, socket.MSG_PEEK)


class _SocketTaker(asyncio.Protocol):
    """Takes a new connection's socket from its transport before any byte is read, because asyncio cannot add TLS after that."""

    def __init__(self, take: Callable[[socket.socket], None]) -> None:
        self._take = take

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        with suppress(OSError):  # out of file descriptors
            self._take(transport.get_extra_info("socket").dup())
        transport.close()


@cache
def _self_signed_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_alpn_protocols(["h2"])
    with tempfile.TemporaryDirectory() as folder:  # `ssl` reads keys only from files
        (path := Path(folder, "server.pem")).write_bytes(self_signed_pem("Roost gateway without --tls-certificate"))
        context.load_cert_chain(path)
    return context
