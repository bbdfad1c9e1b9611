"""Accept TCP connections for the native gRPC server. Requires `ngh2`."""

import asyncio
import contextlib
import random
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Final, cast

import grpc

from roost.infra.auth.revocations import RevokedCertificates, revoked_by
from roost.infra.process.addresses import join, stop_listening
from roost.infra.process.startup import PortTaken
from roost.infra.rpc.buffer_budget import BUDGET_BYTES
from roost.infra.rpc.dial_out import tune
from roost.infra.rpc.first_bytes import ConnectionSorter, OnDialIn
from roost.infra.rpc.h2.server.connection import STOPPING, NativeConnection
from roost.infra.rpc.h2.server.methods import Methods
from roost.infra.rpc.interceptors import WrappingInterceptor
from roost.infra.rpc.receive_limit import ReceiveLimiter
from roost.infra.rpc.server_tls import server_context
from roost.infra.tls import TlsFiles

BACKLOG: Final = 1024
MAX_CONNECTION_AGE_S: Final = 600.0  # clients then reconnect, which spreads load to new servers
_AGE_JITTER: Final = 0.1  # jitter on the maximum age, so that connections do not all close at once
FINAL_FLUSH_S: Final = 1.0  # how long shutdown waits for final statuses to reach clients
HANDLER_CLEANUP_S: Final = 5.0  # how long shutdown waits for cancelled handlers


class NativeListener:
    """Roost's own gRPC server, built on libnghttp2. It accepts connections and shuts them down gracefully."""

    def __init__(
        self,
        interceptors: Sequence[WrappingInterceptor],
        *,
        max_message_bytes: int,
        shares_port: bool,
        is_for_applications: bool = False,
        on_dial_in: OnDialIn | None = None,
    ) -> None:
        """Create the server with `interceptors`, outermost first. See `rpc_server` for the options."""
        self.is_for_applications = is_for_applications
        self._on_dial_in = on_dial_in
        self._sorter: ConnectionSorter | None = None
        self._context: ssl.SSLContext | None = None
        self.revoked: RevokedCertificates | None = None
        self.methods = Methods(interceptors)
        self.max_message_bytes = max_message_bytes
        self.limiter = ReceiveLimiter(buffer_bytes=max(BUDGET_BYTES, 2 * max_message_bytes))
        self.connections: set[NativeConnection] = set()
        self.is_port_closed = False
        self.is_stopping = False
        self._shares_port = shares_port
        self._cancelled_handlers: set[asyncio.Task[None]] = set()
        self._servers: list[asyncio.Server] = []
        self._is_empty = asyncio.Event()

    @property
    def registry(self) -> grpc.aio.Server:
        """The object to pass to gRPC's generated `add_*Servicer_to_server` functions. It has only the server methods that they need."""
        return cast("grpc.aio.Server", self.methods)

    async def listen(self, host: str, port: int, tls: TlsFiles | None) -> int:
        """Start listening and return the port; 0 picks a free port. Raises PortTaken, CannotStart."""
        context = self._context = None if tls is None else server_context(tls)
        self.revoked = None if tls is None else revoked_by(tls.authority)
        loop = asyncio.get_running_loop()
        protocol: Callable[[], asyncio.Protocol] = self._connection
        if self._on_dial_in is not None or (tls is None and self.is_for_applications):
            self._sorter = ConnectionSorter(self._connection, context, self._on_dial_in, has_optional_tls=self.is_for_applications)
            protocol, context = self._sorter.protocol, None
        for family, address in _addresses(host, port):
            try:
                listening = self._socket(family, address, port)
            except OSError as error:  # taken since it was checked
                await self.stop(0)
                raise PortTaken(join(host, port), "another process listens there; stop it, or choose another port with --port") from error
            port = listening.getsockname()[1]  # use the same port for all addresses
            self._servers.append(await loop.create_server(protocol, sock=listening, ssl=context, backlog=BACKLOG))
        return port

    def _socket(self, family: socket.AddressFamily, address: str, port: int) -> socket.socket:
        is_dual_stack = address == "::" and socket.has_dualstack_ipv6()  # like grpcio
        found = socket.create_server(
            (address, port), family=family, backlog=BACKLOG, reuse_port=self._shares_port, dualstack_ipv6=is_dual_stack
        )
        tune(found)  # asyncio sets TCP_NODELAY only if a socket names its protocol; without it, responses wait up to 40 ms
        return found

    async def serve(self, dialled: socket.socket) -> NativeConnection:
        """Serve a connection that this process has opened, like one that it has accepted. Raises OSError if the TLS handshake fails."""
        connection = self._connection()  # uvloop would return its TLS protocol instead
        await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, dialled, ssl=self._context)
        return connection

    async def stop_listening(self) -> None:
        """Close the port and send GOAWAY on every connection. Running calls continue until `stop`."""
        await stop_listening(self._servers)
        self.is_port_closed = True
        self.drain_connections()

    def drain_connections(self) -> None:
        """Send GOAWAY on the open connections. Each closes after its last call."""
        for connection in list(self.connections):
            connection.drain()

    async def stop(self, grace_s: float) -> None:
        """Stop accepting calls, give running calls `grace_s` to finish, then cancel them. Idempotent."""
        self.is_stopping = True
        await self.stop_listening()
        if self._sorter is not None:
            await self._sorter.close()
        await self.wait_for_disconnects(grace_s)
        for connection in list(self.connections):
            connection.end(STOPPING)
        await self.wait_for_disconnects(FINAL_FLUSH_S)
        for connection in list(self.connections):
            connection.drop()
        if self._cancelled_handlers:
            await asyncio.wait(self._cancelled_handlers, timeout=HANDLER_CLEANUP_S)

    async def wait_for_disconnects(self, within_s: float) -> None:
        """Wait up to `within_s` for all connections to close."""
        if self.connections:
            self._is_empty.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(within_s):
                    await self._is_empty.wait()

    def connection_closed(self, connection: NativeConnection) -> None:
        """Forget a closed connection."""
        self.connections.discard(connection)
        if not self.connections:
            self._is_empty.set()

    def track_cancelled(self, task: asyncio.Task[None]) -> None:
        """Track a cancelled handler, so that `stop` can wait for its cleanup."""
        self._cancelled_handlers.add(task)
        task.add_done_callback(self._cancelled_handlers.discard)

    def _connection(self) -> NativeConnection:
        return NativeConnection(self, max_age_s=MAX_CONNECTION_AGE_S * random.uniform(1 - _AGE_JITTER, 1 + _AGE_JITTER))  # noqa: S311 - only jitter


def _addresses(host: str, port: int) -> list[tuple[socket.AddressFamily, str]]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return list(dict.fromkeys((family, str(address[0])) for family, _, _, _, address in found))
