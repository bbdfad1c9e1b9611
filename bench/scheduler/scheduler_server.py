"""Serve the coordinator's Scheduler with fake workers, and an echo RPC with equal message sizes and the same interceptors.

The fake workers take 50 ms per request and 2 s per load. 100 workers with 4 slots serve 8,000 requests/s; above that rate, most decisions
consider a new replica.

This is a separate program so that its CPU time can be measured apart from its clients'. `server` starts it.
"""

import argparse
import asyncio
import itertools
import random
import sys
import time
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Final, Literal, get_args

import grpc
from google.protobuf.message import Message
from prometheus_client import CollectorRegistry

from roost.cluster.replica import ModelOrReplica
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import (
    MAX_OUTCOMES,
    CacheResult,
    CatalogueModel,
    DecisionOutcome,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.console.pages import console
from roost.coordinator.connections import Connections
from roost.coordinator.metrics import CoordinatorMetrics
from roost.coordinator.servicer import CoordinatorServicer
from roost.coordinator.worker_events import WorkerEvents
from roost.coordinator.worker_streams import WorkerStreams
from roost.infra.auth.guard import AccessConfig
from roost.infra.process.lifecycle import freeze_after_start, set_mmap_threshold
from roost.infra.rpc.eager import eager
from roost.infra.rpc.listeners import DEFAULT_FRONT, Front
from roost.infra.rpc.server import ServiceBinding, rpc_server
from roost.infra.rpc.streams import StopSignal
from roost.infra.telemetry.exposition import MetricsEndpoint, serve_metrics
from roost.infra.telemetry.logs import configure, get_logger
from roost.infra.telemetry.metrics import GrpcMetrics
from roost.infra.tls import TlsFiles
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.placer import Placer
from roost.scheduler_driver.admin.operations import Operations
from roost.scheduler_driver.console_source import SchedulerConsoleSource
from roost.scheduler_driver.servicer import SchedulerApi, SchedulerServicer
from roost.scheduler_driver.shell import DeciderShell
from roost.scheduler_driver.sidecars import Sidecars
from roost.v1 import scheduler_pb2, worker_pb2
from roost.v1.coordinator_pb2 import Welcome
from roost.v1.coordinator_pb2_grpc import add_CoordinatorServicer_to_server
from roost.v1.scheduler_pb2 import ScheduleRequest as Request
from roost.v1.scheduler_pb2 import ScheduleResponse as Response
from roost.v1.scheduler_pb2 import ScheduleStreamRequest as StreamRequest
from roost.v1.scheduler_pb2 import ScheduleStreamResponse as StreamResponse
from roost.v1.scheduler_pb2_grpc import add_SchedulerServicer_to_server

type Handler = grpc.RpcMethodHandler[object, object]
Context = grpc.aio.ServicerContext[object, object]

MODELS: Final = tuple(f"model-{number:02}" for number in range(20))
READY_EACH: Final = 3
SLOTS: Final = 4
TIMINGS: Mapping[ModelOrReplica, ModelTiming] = MappingProxyType(
    {name: ModelTiming(service_time_s=0.05, load_time_s=2.0) for name in MODELS}
)
TOKENS: Final = 1000  # per response, as in cpp/echo.cc
REPORT_S: Final = 1.0  # same interval as real workers
# "mtls" requires a certificate, "roles" a certificate with a role, "tokens" a bearer token
AuthMode = Literal["plain", "tls", "mtls", "roles", "tokens"]
ECHO: Final = "roost.api.v1.Inference"  # reuses method names that clients are authorized to call


def sample_response(request_id: str) -> Response:
    """Build a response of realistic size."""
    return Response(
        worker_id="worker-42",
        action=scheduler_pb2.ACTION_SERVE,
        estimated_wait_time=0.25,
        reason="worker-42 has model-07 ready, 1 ahead in queue",
        worker_address="10.0.0.42:8001",
        view_age_s=0.5,
        decision_id="c18b0000000000-123456",
        plane=scheduler_pb2.PLANE_CENTRAL,
        request_id=request_id,
        policy="expected-wait",
    )


def states(workers: int, slots: int = SLOTS) -> list[WorkerState]:
    rng = random.Random(workers)
    return [
        WorkerState(
            f"worker-{number}",
            models={name: ModelStatus(name, ModelPhase.READY, 10**9) for name in rng.sample(MODELS, READY_EACH)},
            timings=TIMINGS,
            address=f"10.0.0.{number % 250}:8001",
            slots=slots,
            gpu_utilization=rng.random(),
            epoch=1,
            sequence=1,
        )
        for number in range(workers)
    ]


def _bytes_of(message: object) -> bytes:
    assert isinstance(message, Message)
    return message.SerializeToString()


class Echo:
    """Minimal handlers that serve as the baseline."""

    @eager
    async def echo(self, request: Request, context: Context) -> Response:
        return sample_response(request.request_id)

    async def echo_stream(self, requests: AsyncIterator[StreamRequest], context: Context) -> AsyncIterator[StreamResponse]:
        async for request in requests:
            request_id = request.request.request_id
            yield StreamResponse(request_id=request_id, response=sample_response(request_id))

    async def tokens(self, request: bytes, context: Context) -> AsyncIterator[worker_pb2.ForwardResponse]:
        """Stream tokens as a worker does, without an engine."""
        for _ in range(TOKENS):
            yield worker_pb2.ForwardResponse(http=worker_pb2.HttpChunk(body=b" token", tokens=1, stream=True))

    async def cpu(self, request: bytes, context: Context) -> bytes:
        """Return this process's CPU time in nanoseconds."""
        return str(time.process_time_ns()).encode()

    def add(self, server: grpc.aio.Server) -> None:
        handlers: dict[str, Handler] = {}
        handlers["Complete"] = grpc.unary_unary_rpc_method_handler(self.echo, Request.FromString, _bytes_of)
        handlers["Chat"] = grpc.stream_stream_rpc_method_handler(self.echo_stream, StreamRequest.FromString, _bytes_of)
        handlers["Embed"] = grpc.unary_stream_rpc_method_handler(self.tokens, None, _bytes_of)
        handlers["ListModels"] = grpc.unary_unary_rpc_method_handler(self.cpu)
        server.add_registered_method_handlers(ECHO, handlers)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(ECHO, handlers),))


def security_config(auth: AuthMode, folder: Path) -> tuple[TlsFiles | None, AccessConfig]:
    """Return the server's TLS files and access config for an authentication mode. `folder` holds the output of `roost certs init`."""
    if auth == "plain":
        return None, AccessConfig(is_insecure=True)
    authority = folder / "authority.pem" if auth in ("mtls", "roles") else None
    tls = TlsFiles(folder / "coordinator.pem", folder / "coordinator.key", authority)
    return tls, AccessConfig(has_certificates=auth == "roles", tokens=folder / "tokens" if auth == "tokens" else None)


async def serve(reports: list[WorkerState], policy: str, front: Front, security: tuple[TlsFiles | None, AccessConfig]) -> None:
    """Print the gRPC and console ports, then the CPU time in nanoseconds for each line on stdin, until EOF."""
    configure("bench", verbose=False, log_format="console", log_file=None)
    registry = CollectorRegistry()
    view = ClusterView(dead_after_s=3600, catalogue=[CatalogueModel(name, "simulated", 10**9) for name in MODELS])
    scheduler = Decider(view, SchedulerConfig("c18b0000000000", policy), rng=random.Random(1), records=DecisionRecords())
    metrics = CoordinatorMetrics(registry, policy)
    driver = DeciderShell(scheduler, clock=time.monotonic, observers=[metrics])
    streams, stop, log = WorkerStreams("c"), StopSignal("the benchmark"), get_logger().bind()
    plane = WorkerEvents(driver, metrics=metrics, log=log)
    welcome = Welcome(coordinator_epoch=1, dead_after_s=3600, takes_changes=True)
    connections = Connections(plane, streams, welcome=welcome, stop=stop, revoked=None)
    operations = Operations(driver, streams, metrics=metrics.commands, log=log)
    coordinator = CoordinatorServicer(plane, connections, operations, Sidecars(), command_timeout_s=1.0)
    servicer = SchedulerServicer(SchedulerApi(driver, stop=stop), plane=scheduler_pb2.PLANE_CENTRAL)
    services = [
        ServiceBinding("roost.v1.Scheduler", lambda server: add_SchedulerServicer_to_server(servicer, server)),
        ServiceBinding("roost.v1.Coordinator", lambda server: add_CoordinatorServicer_to_server(coordinator, server)),
        ServiceBinding(ECHO, Echo().add),
    ]
    for state in reports:
        plane.report(state, is_streamed=True)
    async with (
        rpc_server(
            host="127.0.0.1",
            port=0,
            services=services,
            metrics=GrpcMetrics(registry),
            tls=security[0],
            access=security[1],
            front=front,
        ) as server,
        asyncio.TaskGroup() as tasks,
    ):
        source = SchedulerConsoleSource(driver, "benchmark", scheduler_pb2.PLANE_CENTRAL)
        with (
            console(source, AccessConfig()) as pages,
            serve_metrics(registry, MetricsEndpoint("127.0.0.1", 0), console=pages) as exposition,
        ):
            await _until_done(server.port, exposition.port, tasks.create_task(keep_reporting(plane, scheduler.placer, reports)))


async def _until_done(port: int, console_port: int, reporting: asyncio.Task[None]) -> None:
    freeze_after_start()
    sys.stdout.write(f"{port} {console_port}\n")
    sys.stdout.flush()
    while await asyncio.to_thread(sys.stdin.readline):
        sys.stdout.write(f"{time.process_time_ns()}\n")
        sys.stdout.flush()
    reporting.cancel()


async def keep_reporting(plane: WorkerEvents, placer: Placer, states: list[WorkerState]) -> None:
    """Send worker reports forever. Each confirms the worker's open reservations, as if its requests had arrived immediately."""
    for sequence in itertools.count(2):
        for state in states:
            arrived = list(placer._reservations.totals(state.node_id).open)  # noqa: SLF001  # there is no public accessor
            outcomes = tuple(map(DecisionOutcome, arrived[:MAX_OUTCOMES], itertools.repeat(CacheResult.HIT)))
            plane.report(replace(state, sequence=sequence, outcomes=outcomes), is_streamed=True)
            await asyncio.sleep(REPORT_S / len(states))


@asynccontextmanager
async def server(
    workers: int, policy: str, front: Front = DEFAULT_FRONT, *, auth: AuthMode = "plain", folder: Path = Path()
) -> AsyncIterator[tuple[int, int]]:
    """Run this program as a subprocess and yield its gRPC and console ports. It exits at EOF on stdin, so it cannot be orphaned."""
    options = (f"--workers={workers}", f"--policy={policy}", f"--front={front}", f"--asks={auth}", f"--certificates={folder}")
    child = await asyncio.create_subprocess_exec(sys.executable, __file__, *options, stdin=PIPE, stdout=PIPE)
    if child.stdin is None or child.stdout is None:
        raise RuntimeError("the child has no pipes")
    try:
        port, console_port = map(int, (await asyncio.wait_for(child.stdout.readline(), 30)).split())
        yield port, console_port
    finally:
        child.stdin.close()
        await asyncio.wait_for(child.wait(), 10)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the command-line options that `server` takes."""
    parser.add_argument("--workers", type=int, default=100, help="workers in the view (default 100)")
    parser.add_argument("--policy", default="expected-wait", help="placement policy (default expected-wait)")
    parser.add_argument(
        "--front", default=DEFAULT_FRONT, choices=get_args(Front), help=f"gRPC server implementation (default {DEFAULT_FRONT})"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description="Serve Schedule and an echo until stdin is closed.")
    add_options(parser)
    parser.add_argument("--asks", default="plain", choices=get_args(AuthMode), help="authentication mode (default plain: none)")
    parser.add_argument("--certificates", type=Path, default=Path(), metavar="FOLDER", help="created by `roost certs init`")
    parser.add_argument("--slots", type=int, default=SLOTS, help=f"slots per worker (default {SLOTS})")
    options = parser.parse_args()
    set_mmap_threshold()  # as the services do
    asyncio.run(
        serve(states(options.workers, options.slots), options.policy, options.front, security_config(options.asks, options.certificates))
    )


if __name__ == "__main__":
    main()
