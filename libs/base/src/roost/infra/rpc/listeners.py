"""The interface of a gRPC server implementation, and its grpcio version. The native version is in `roost.infra.rpc.h2.server`."""

import asyncio
import math
from collections.abc import Sequence
from typing import Final, Literal, Protocol

import grpc

from roost.infra.auth.revocations import revoked_by
from roost.infra.process.addresses import join
from roost.infra.process.startup import PortTaken
from roost.infra.rpc.channels import (
    APPLICATION_KEEPALIVE_S,
    KEEPALIVE_S,
    MAX_HEADERS_BYTES,
    MAX_MESSAGE_BYTES,
    SERVER_KEEPALIVE_TIMEOUT_S,
    keepalive_options,
)
from roost.infra.rpc.interceptors import WrappingInterceptor
from roost.infra.rpc.revoked_calls import RevokedCallInterceptor
from roost.infra.rpc.server_tls import server_credentials
from roost.infra.tls import TlsFiles

Front = Literal["native", "grpc"]  # no `type` statement, since the flags read its values
DEFAULT_FRONT: Final[Front] = "native"

MAX_PENDING_REQUESTS: Final = 100_000  # with the default, grpc.aio dropped half of 5,000 report streams opened at once
MIN_PING_INTERVAL_S: Final = 10.0  # clients ping every 20 s; allow twice that rate

SERVER_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.so_reuseport", 0),  # otherwise a second server on the port silently takes half of the connections
    ("grpc.server.max_pending_requests", MAX_PENDING_REQUESTS),
    ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_REQUESTS),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_metadata_size", MAX_HEADERS_BYTES),  # above this soft limit gRPC rejects calls at random
    ("grpc.absolute_max_metadata_size", MAX_HEADERS_BYTES),
    ("grpc.http2.min_ping_interval_without_data_ms", round(MIN_PING_INTERVAL_S * 1000)),
    *keepalive_options(KEEPALIVE_S, SERVER_KEEPALIVE_TIMEOUT_S),  # ends a dead client's streams within 40 s
)


class Listener(Protocol):
    """A gRPC server implementation: register services, then call `listen`, then `stop`."""

    @property
    def registry(self) -> grpc.aio.Server:
        """The object that generated `add_*Servicer_to_server` functions register services with."""

    async def listen(self, host: str, port: int, tls: TlsFiles | None) -> int:
        """Start listening and return the port; 0 picks a free port. Raises PortTaken, CannotStart."""

    async def stop_listening(self) -> None:
        """Close the port and send GOAWAY on every connection. Running calls continue until `stop`."""

    def drain_connections(self) -> None:
        """Send GOAWAY on the open connections, if that is possible without closing the port. Running calls continue."""

    async def wait_for_disconnects(self, within_s: float) -> None:
        """After `stop_listening`, wait up to `within_s` for all connections to close."""

    async def stop(self, grace_s: float) -> None:
        """Stop accepting calls, give running calls `grace_s` to finish, then cancel them. Idempotent."""


class GrpcListener:
    """A `Listener` backed by grpcio's server."""

    def __init__(
        self, interceptors: Sequence[WrappingInterceptor], *, max_message_bytes: int, shares_port: bool, is_for_applications: bool = False
    ) -> None:
        """Create the server with `interceptors`, outermost first. See `rpc_server` for the options."""
        overrides = {
            "grpc.max_receive_message_length": max_message_bytes,
            "grpc.max_send_message_length": -1,  # a batch of embeddings is far larger than its request
            "grpc.so_reuseport": int(shares_port),
            "grpc.keepalive_time_ms": round(1000 * (APPLICATION_KEEPALIVE_S if is_for_applications else KEEPALIVE_S)),
        }
        options = tuple((dict(SERVER_OPTIONS) | overrides).items())
        self._revoked_calls = RevokedCallInterceptor()
        self.registry = grpc.aio.server(interceptors=(self._revoked_calls, *interceptors), options=options)
        self._draining: asyncio.Task[None] | None = None

    async def listen(self, host: str, port: int, tls: TlsFiles | None) -> int:
        address = join(host, port)
        try:
            if tls is None:
                bound_port = self.registry.add_insecure_port(address)
            else:
                self._revoked_calls.revoked = revoked_by(tls.authority)
                bound_port = self.registry.add_secure_port(address, server_credentials(tls))
        except RuntimeError as error:  # taken since it was checked
            raise PortTaken(address, "another process listens there; stop it, or choose another port with --port") from error
        await self.registry.start()
        return bound_port

    async def stop_listening(self) -> None:
        self._draining = self._draining or asyncio.create_task(self.registry.stop(math.inf))  # `stop` shortens the grace period

    def drain_connections(self) -> None:
        """Do nothing: grpcio sends GOAWAY only when it closes the port."""

    async def wait_for_disconnects(self, within_s: float) -> None:
        if self._draining is not None:
            await asyncio.wait({self._draining}, timeout=within_s)

    async def stop(self, grace_s: float) -> None:
        await self.registry.stop(grace_s)
        if self._draining is not None:
            await self._draining
