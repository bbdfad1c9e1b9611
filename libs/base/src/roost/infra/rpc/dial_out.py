"""The first bytes of a connection that a worker has opened to its caller, and the options of such long-lived sockets.

The side that connects sends a greeting. TLS and HTTP/2 then run in their usual roles, so the worker is the server. A relay pairs the two
connections that greet it with the same ticket.
"""

import asyncio
import socket
from contextlib import suppress
from typing import Final

PREFIX: Final = b"ROOST-DIAL/1 "
TICKET_BYTES: Final = 16
NO_TICKET: Final = bytes(TICKET_BYTES)  # to a gateway, which knows the worker by its certificate
_GREETING_BYTES: Final = len(PREFIX) + TICKET_BYTES
# The kernel finds a lost machine in a minute. It answers for a busy process, and keeps a NAT's entry for the connection.
_TCP_KEEPALIVE: Final = {"TCP_KEEPIDLE": 20, "TCP_KEEPALIVE": 20, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 4}  # macOS has the second name


def tune(connection: socket.socket) -> None:
    """Turn on TCP keepalive, and turn off Nagle's algorithm. A listening socket passes both to those that it accepts."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _TCP_KEEPALIVE.items():
        with suppress(AttributeError, OSError):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


async def dial(host: str, port: int, ticket: bytes = NO_TICKET) -> socket.socket:
    """Connect to the first of a host's addresses that accepts, and send the greeting. The caller owns the socket. Raises OSError."""
    loop = asyncio.get_running_loop()
    try:
        *others, last = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(f"{host!r} is not a host name") from error
    for family, _, _, _, address in others:
        with suppress(OSError):
            return await _greet(family, address, ticket)
    return await _greet(last[0], last[4], ticket)


async def _greet(family: socket.AddressFamily, address: tuple[object, ...], ticket: bytes) -> socket.socket:
    loop = asyncio.get_running_loop()
    connection = socket.socket(family, socket.SOCK_STREAM)
    try:
        connection.setblocking(False)
        tune(connection)
        await loop.sock_connect(connection, address)
        await loop.sock_sendall(connection, PREFIX + ticket)
    except BaseException:
        connection.close()
        raise
    return connection


async def read_ticket(connection: socket.socket) -> bytes:
    """Read a greeting, and not a byte more. Raises OSError if the peer sends anything else."""
    loop = asyncio.get_running_loop()
    greeting = b""
    while len(greeting) < _GREETING_BYTES:
        part = await loop.sock_recv(connection, _GREETING_BYTES - len(greeting))
        greeting += part
        if not part or not PREFIX.startswith(greeting[: len(PREFIX)]):
            raise ConnectionError("the peer sent no greeting")
    return greeting.removeprefix(PREFIX)
