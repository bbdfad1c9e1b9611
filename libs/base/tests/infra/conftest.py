import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, cast

import pytest
from prometheus_client import CollectorRegistry

from roost.infra.rpc.channels import open_channel
from roost.infra.rpc.listeners import Front
from roost.infra.rpc.server import RpcServer, ServiceBinding, rpc_server
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.v1.scheduler_pb2_grpc import SchedulerServicer, SchedulerStub, add_SchedulerServicer_to_server

if TYPE_CHECKING:
    from roost.v1.scheduler_pb2_grpc import SchedulerAsyncStub  # exists for type checkers only

Serve = Callable[[SchedulerServicer], AbstractAsyncContextManager[tuple["SchedulerAsyncStub", RpcServer]]]


@pytest.fixture
def dead_address() -> Iterator[str]:
    """Reserve a port without listening on it, so that connections are refused."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


@pytest.fixture(params=["grpc", "native"])
def front(request: pytest.FixtureRequest) -> Front:
    """The gRPC server implementation. Every test that uses this fixture runs with both."""
    return cast("Front", request.param)


@pytest.fixture
def serve(registry: CollectorRegistry, front: Front) -> Serve:
    """A real server on a free port with one Scheduler servicer, and a stub that calls it."""
    metrics = GrpcMetrics(registry)

    @asynccontextmanager
    async def serving(servicer: SchedulerServicer) -> AsyncIterator[tuple[SchedulerAsyncStub, RpcServer]]:
        binding = ServiceBinding("roost.v1.Scheduler", lambda server: add_SchedulerServicer_to_server(servicer, server))
        async with (
            rpc_server(host="127.0.0.1", port=0, services=[binding], metrics=metrics, front=front) as server,
            open_channel(f"127.0.0.1:{server.port}") as channel,
        ):
            yield SchedulerStub(channel), server

    return serving
