"""What listens and brings calls to handlers: ours in `roost.service.rpc.h2.server`, or gRPC's own server here. Behind either stand the same."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, Protocol, TypeAlias

import grpc

from roost.service.process.addresses import join
from roost.service.process.startup import PortTaken
from roost.service.rpc.channels import KEEPALIVE_S, KEEPALIVE_TIMEOUT_S, MAX_HEADERS_BYTES, MAX_MESSAGE_BYTES, keepalive_options
from roost.service.rpc.interceptors import WrappingInterceptor
from roost.service.rpc.server_tls import server_credentials
from roost.service.tls import TlsFiles

Front: TypeAlias = Literal["native", "grpc"]
DEFAULT_FRONT: Final[Front] = "native"

MAX_PENDING_REQUESTS: Final = 100_000  # without it grpc.aio ended half of 5,000 report streams that were opened at once
MIN_PING_INTERVAL_S: Final = 10.0  # clients ping every 20 s; one that pings twice as often still does no harm

SERVER_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.so_reuseport", 0),  # on, a second server silently takes half of the connections: a taken port must be an error
    ("grpc.server.max_pending_requests", MAX_PENDING_REQUESTS),
    ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING_REQUESTS),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_metadata_size", MAX_HEADERS_BYTES),  # beyond this one gRPC refuses some calls, and lets others pass
    ("grpc.absolute_max_metadata_size", MAX_HEADERS_BYTES),
    ("grpc.http2.min_ping_interval_without_data_ms", round(MIN_PING_INTERVAL_S * 1000)),
    *keepalive_options(KEEPALIVE_S, KEEPALIVE_TIMEOUT_S),  # a client that vanished is noticed, and its streams end, within 25 s
)


class Listener(Protocol):
    """Is furnished with services, then listens, then stops."""

    @property
    def registry(self) -> grpc.aio.Server:
        """What generated code adds services to."""

    async def listen(self, host: str, port: int, tls: TlsFiles | None) -> int:
        """The port, a free one for 0. Raises PortTaken, CannotStart."""

    async def stop(self, grace_s: float) -> None:
        """Takes no new calls, gives running ones `grace_s`, then cancels them. Idempotent."""


class GrpcListener:
    """gRPC's own server."""

    def __init__(self, around: Sequence[WrappingInterceptor], *, longest: int, shares_port: bool) -> None:
        """`around`: what happens around every call, the outermost first. A message has at most `longest` bytes: more are not even received.

        With `shares_port` further processes, which are all the same, may listen there.
        """
        own = {"grpc.max_receive_message_length": longest, "grpc.so_reuseport": int(shares_port)}
        self.registry = grpc.aio.server(interceptors=around, options=tuple((dict(SERVER_OPTIONS) | own).items()))

    async def listen(self, host: str, port: int, tls: TlsFiles | None) -> int:
        """As `Listener` says."""
        address = join(host, port)
        try:
            if tls is None:
                listens_at = self.registry.add_insecure_port(address)
            else:
                listens_at = self.registry.add_secure_port(address, server_credentials(tls))
        except RuntimeError as error:  # taken since it was checked
            raise PortTaken(address, "another process listens there; stop it, or choose another port with --port") from error
        await self.registry.start()
        return listens_at

    async def stop(self, grace_s: float) -> None:
        """As `Listener` says."""
        await self.registry.stop(grace_s)
