"""A gRPC server as every Roost service has it: limits, health, reflection, errors, metrics, TLS."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import aio as health_aio
from grpc_reflection.v1alpha import reflection, reflection_pb2

from roost.service.auth.guard import SHOWN_TO_GRPC, AccessConfig, CredentialSource, Guard
from roost.service.process.addresses import check_free
from roost.service.rpc.channels import MAX_MESSAGE_BYTES, MAX_REPORT_BYTES
from roost.service.rpc.h2.server.call import SHOWN
from roost.service.rpc.h2.server.listener import NativeListener
from roost.service.rpc.interceptors import ErrorInterceptor, MetricsInterceptor, WrappingInterceptor
from roost.service.rpc.listeners import DEFAULT_FRONT, Front, GrpcListener, Listener
from roost.service.rpc.receive_limit import ReceiveLimiter, ReceiveLimitInterceptor
from roost.service.telemetry.logs import get_logger
from roost.service.telemetry.metrics import GrpcMetrics
from roost.service.tls import TlsFiles

STOP_GRACE_S: Final = 0.5  # calls that are left when the service has drained get this long

REFLECTION_V1: Final = "grpc.reflection.v1.ServerReflection"
_SHOWN: Final[Mapping[Front, CredentialSource]] = {"native": SHOWN, "grpc": SHOWN_TO_GRPC}
_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@dataclass(frozen=True, slots=True)
class ServiceBinding:
    """One service of a server: its full name, how its servicer is added, and its methods whose single requests may be megabytes long.

    A server without any such method takes no message longer than a worker's report.
    """

    name: str
    add: Callable[[grpc.aio.Server], None]
    bulky: tuple[str, ...] = ()


class RpcServer:
    """A server that listens. Made by `rpc_server`."""

    def __init__(self, door: Listener, health: health_aio.HealthServicer, port: int, names: Sequence[str]) -> None:
        self._door = door
        self._health = health
        self._names = tuple(names)
        self.port = port

    async def set_serving(self, is_serving: bool, *names: str) -> None:  # noqa: FBT001 - reads as a sentence
        """What health says of these services; of all, and of the server as a whole, where none is named."""
        status = _SERVING if is_serving else _NOT_SERVING
        for name in names or ("", *self._names):
            await self._health.set(name, status)

    async def stop(self, grace_s: float = STOP_GRACE_S) -> None:
        """Takes no new calls, gives running ones `grace_s`, then cancels them. Idempotent."""
        await self._door.stop(grace_s)

    def __repr__(self) -> str:
        return f"<RpcServer :{self.port} {' '.join(self._names)}>"


@asynccontextmanager
async def rpc_server(  # noqa: PLR0913  # a server has that many sides
    *,
    host: str,
    port: int,
    services: Sequence[ServiceBinding],
    metrics: GrpcMetrics,
    tls: TlsFiles | None = None,
    shares_port: bool = False,
    access: AccessConfig | None = None,
    front: Front = DEFAULT_FRONT,
    interceptors: Sequence[WrappingInterceptor] = (),
) -> AsyncIterator[RpcServer]:
    """A server that listens, and says it serves, for as long as the block lasts. Port 0 takes a free one (`.port`).

    With `shares_port` several processes may listen there, among which the system spreads connections. `access` says who may call what;
    None: as on a server that asks for no names. `front` is what listens; whichever it is, calls find the same behind it.
    `interceptors` run inside the access check, the outermost first.

    Raises PortTaken if the address cannot be listened on, CannotStart if a TLS file or the file of tokens cannot be read.
    """
    if not shares_port:
        check_free(host, port)
    log = get_logger()
    around = (
        MetricsInterceptor(metrics),
        ErrorInterceptor(log),
        Guard(AccessConfig() if access is None else access, log, is_plain=tls is None, shown=_SHOWN[front]),
        *interceptors,
    )
    door = _door(front, around, services, shares_port=shares_port)
    health = health_aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(health, door.registry)
    for service in services:
        service.add(door.registry)
    names = [service.name for service in services]
    _add_reflection(door.registry, names)
    listening = RpcServer(door, health, await door.listen(host, port, tls), names)
    try:
        await listening.set_serving(True)
        yield listening
    finally:
        await listening.stop()


def _door(front: Front, around: Sequence[WrappingInterceptor], services: Sequence[ServiceBinding], *, shares_port: bool) -> Listener:
    bulky = [f"/{service.name}/{method}" for service in services for method in service.bulky]
    longest = MAX_MESSAGE_BYTES if bulky else MAX_REPORT_BYTES
    if front == "native":
        return NativeListener((*around, ReceiveLimitInterceptor(None, bulky)), longest=longest, shares_port=shares_port)
    others = ReceiveLimiter() if bulky else None  # of their own: a health check does not wait behind prompts
    return GrpcListener((*around, ReceiveLimitInterceptor(ReceiveLimiter(), bulky, others)), longest=longest, shares_port=shares_port)


def _add_reflection(server: grpc.aio.Server, names: Sequence[str]) -> None:
    """v1alpha, and the same answers under v1's name, which newer tools ask first: the messages are the same on the wire."""
    listed = [*names, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name, reflection.SERVICE_NAME]
    handler = grpc.stream_stream_rpc_method_handler(
        reflection.aio.ReflectionServicer(listed).ServerReflectionInfo,
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    for name in (reflection.SERVICE_NAME, REFLECTION_V1):
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": handler}),))
