"""A client that completes the TLS handshake and then never responds, not even to close_notify."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path


class SilentClient:
    """Created by `connected`. The handshake runs on the server's event loop."""

    def __init__(self, line: socket.socket, authority: Path) -> None:
        self._socket = line
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._session = ssl.create_default_context(cafile=str(authority)).wrap_bio(
            self._incoming, self._outgoing, server_hostname="localhost"
        )

    async def greet(self) -> None:
        loop = asyncio.get_running_loop()
        is_greeted = False
        while not is_greeted:
            with contextlib.suppress(ssl.SSLWantReadError):
                self._session.do_handshake()
                is_greeted = True
            await loop.sock_sendall(self._socket, self._outgoing.read())
            if not is_greeted:
                self._incoming.write(await loop.sock_recv(self._socket, 65_536))

    async def is_dropped(self) -> bool:
        """Return True once the server closes the connection, or False after a short timeout."""
        with contextlib.suppress(ConnectionResetError):
            try:
                async with asyncio.timeout(10):  # asyncio itself gives silent clients up after 30 s
                    while await asyncio.get_running_loop().sock_recv(self._socket, 65_536):
                        pass
            except TimeoutError:
                return False
        return True


@contextlib.contextmanager
def connected(port: int, authority: Path) -> Iterator[SilentClient]:
    with socket.create_connection(("127.0.0.1", port)) as line:
        line.setblocking(False)
        yield SilentClient(line, authority)
