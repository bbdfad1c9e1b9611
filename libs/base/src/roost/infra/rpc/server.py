"""Build a gRPC server with Roost's common setup: size limits, health, reflection, error mapping, metrics, auth and TLS."""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import aio as health_aio
from grpc_reflection.v1alpha import reflection, reflection_pb2

from roost.infra.auth.guard import GRPCIO_CREDENTIALS, AccessConfig, CredentialSource, Guard
from roost.infra.process.addresses import check_free
from roost.infra.rpc.channels import MAX_MESSAGE_BYTES, MAX_REPORT_BYTES
from roost.infra.rpc.first_bytes import OnDialIn
from roost.infra.rpc.h2.server.call import NATIVE_CREDENTIALS
from roost.infra.rpc.h2.server.listener import NativeListener
from roost.infra.rpc.interceptors import ErrorInterceptor, MetricsInterceptor, ReceiveLimitInterceptor, WrappingInterceptor
from roost.infra.rpc.listeners import DEFAULT_FRONT, Front, GrpcListener, Listener
from roost.infra.rpc.receive_limit import ReceiveLimiter
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles
from roost.infra.version import VERSION_KEY, installed_version

STOP_GRACE_S: Final = 0.5  # grace period for calls that remain after the service has drained

REFLECTION_V1: Final = "grpc.reflection.v1.ServerReflection"
_CREDENTIAL_SOURCES: Final[Mapping[Front, CredentialSource]] = {"native": NATIVE_CREDENTIALS, "grpc": GRPCIO_CREDENTIALS}
_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@dataclass(frozen=True, slots=True)
class ServiceBinding:
    """A gRPC service to register: its full name, and a function that adds its servicer to a server.

    `large_methods` names the methods whose requests may have several MB. Without any, messages are limited to MAX_REPORT_BYTES.
    `heartbeat` is a response that those methods send while their request is arriving.
    """

    name: str
    add: Callable[[grpc.aio.Server], None]
    large_methods: tuple[str, ...] = ()
    max_message_bytes: int = MAX_MESSAGE_BYTES
    heartbeat: object = None


class _HealthServicer(health_aio.HealthServicer):
    """The standard health service, which also tells `roost doctor` the server's version."""

    async def Check(self, request: health_pb2.HealthCheckRequest, context: Any) -> health_pb2.HealthCheckResponse:  # noqa: N802
        context.set_trailing_metadata(((VERSION_KEY, installed_version()),))
        return await super().Check(request, context)


class RpcServer:
    """A running gRPC server, created by `rpc_server`."""

    def __init__(self, listener: Listener, health: health_aio.HealthServicer, port: int, names: Sequence[str]) -> None:
        self._listener = listener
        self._health = health
        self._names = tuple(names)
        self.port = port
        self.native = listener if isinstance(listener, NativeListener) else None  # only that serves connections that it has not accepted

    async def set_serving(self, is_serving: bool, *names: str) -> None:  # noqa: FBT001 - reads as a sentence
        """Set the health status of the named services. Without names, set it for all services and the server itself."""
        status = _SERVING if is_serving else _NOT_SERVING
        for name in names or ("", *self._names):
            await self._health.set(name, status)

    async def stop_listening(self) -> None:
        """Close the port and ask clients to reconnect. Running calls continue until `stop`."""
        await self._listener.stop_listening()

    def drain_connections(self) -> None:
        """Ask connected clients to reconnect for their next call, which a load balancer can then route elsewhere. Native server only."""
        self._listener.drain_connections()

    async def wait_for_disconnects(self, within_s: float) -> None:
        """After `stop_listening`, wait up to `within_s` for all connections to close."""
        await self._listener.wait_for_disconnects(within_s)

    async def stop(self, grace_s: float = STOP_GRACE_S) -> None:
        """Stop accepting calls, give running calls `grace_s` to finish, then cancel them. Idempotent."""
        await self._listener.stop(grace_s)


@asynccontextmanager
async def rpc_server(  # noqa: PLR0913  # all are keyword-only options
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
    is_for_applications: bool = False,
    on_dial_in: OnDialIn | None = None,
) -> AsyncIterator[RpcServer]:
    """Run a gRPC server that reports SERVING for the duration of the block. Port 0 picks a free port; see `RpcServer.port`.

    `shares_port` lets several processes listen on the port (SO_REUSEPORT). `access` configures authentication; None means none. `front`
    selects the server implementation. `interceptors` run after authorization, outermost first. A server that
    `is_for_applications` tolerates callers that stop reading, and the native one without `tls` also accepts TLS connections, using a
    self-signed certificate. The native server passes connections that start with the greeting of `dial_out` to `on_dial_in`.

    Raises PortTaken if the address cannot be bound, and CannotStart if a TLS or tokens file cannot be read.
    """
    if not shares_port:
        check_free(host, port)
    log = get_logger()
    access = AccessConfig() if access is None else access
    guard = Guard(access, log, is_plain=tls is None, credentials=_CREDENTIAL_SOURCES[front])
    chain = (
        MetricsInterceptor(metrics),
        ErrorInterceptor(log),
        guard,
        *interceptors,
    )
    listener = _create_listener(front, chain, services, on_dial_in, shares_port=shares_port, is_for_applications=is_for_applications)
    health = _HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(health, listener.registry)
    for service in services:
        service.add(listener.registry)
    names = [service.name for service in services]
    _add_reflection(listener.registry, names)
    guard.port = port  # a caller may connect before `listen` returns
    guard.port = await listener.listen(host, port, tls)
    listening = RpcServer(listener, health, guard.port, names)
    try:
        await listening.set_serving(True)
        yield listening
    finally:
        await listening.stop()


def _create_listener(
    front: Front,
    chain: Sequence[WrappingInterceptor],
    services: Sequence[ServiceBinding],
    on_dial_in: OnDialIn | None,
    *,
    shares_port: bool,
    is_for_applications: bool,
) -> Listener:
    large_methods = {f"/{service.name}/{method}": service.heartbeat for service in services for method in service.large_methods}
    max_message_bytes = max(service.max_message_bytes for service in services) if large_methods else MAX_REPORT_BYTES
    if front == "native":
        return NativeListener(
            (*chain, ReceiveLimitInterceptor(None, large_methods, heartbeats=large_methods)),
            max_message_bytes=max_message_bytes,
            shares_port=shares_port,
            is_for_applications=is_for_applications,
            on_dial_in=on_dial_in,
        )
    others = ReceiveLimiter() if large_methods else None  # a separate limiter, so health checks do not queue behind prompts
    return GrpcListener(
        (*chain, ReceiveLimitInterceptor(ReceiveLimiter(), large_methods, others, large_methods)),
        max_message_bytes=max_message_bytes,
        shares_port=shares_port,
        is_for_applications=is_for_applications,
    )


def _add_reflection(server: grpc.aio.Server, names: Sequence[str]) -> None:
    """Register reflection as v1alpha and as v1, which newer tools try first. Both have the same wire format."""
    listed = [*names, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name, reflection.SERVICE_NAME]
    handler = grpc.stream_stream_rpc_method_handler(
        reflection.aio.ReflectionServicer(listed).ServerReflectionInfo,
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    for name in (reflection.SERVICE_NAME, REFLECTION_V1):
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": handler}),))
