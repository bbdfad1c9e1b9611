"""Build the coordinator's components and run them together."""

import asyncio
import contextlib
import os
import random
import socket
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from prometheus_client import CollectorRegistry

from roost.cluster.errors import DatabaseUnavailable, NotLeading
from roost.cluster.view import ClusterView
from roost.console.pages import console
from roost.coordinator.admin.config import ClusterConfig
from roost.coordinator.admin.pulls import complete_pulls
from roost.coordinator.admin.records_servicer import RecordsServicer
from roost.coordinator.admin.servicer import ConfigServicer
from roost.coordinator.admin.uploads import Uploads
from roost.coordinator.connections import Connections
from roost.coordinator.dial_requests import DialRequests
from roost.coordinator.lease.election import Election
from roost.coordinator.lease.kubernetes import LeaseElection, in_cluster_api_server
from roost.coordinator.lease.leadership import Leadership
from roost.coordinator.metrics import CoordinatorMetrics
from roost.coordinator.reachability import Reachability
from roost.coordinator.relay import ConnectionRelay
from roost.coordinator.servicer import CoordinatorServicer
from roost.coordinator.settings import CoordinatorSettings
from roost.coordinator.worker_events import NAME, LivenessObserver, WorkerEvents
from roost.coordinator.worker_streams import WorkerStreams
from roost.infra.auth.callers import is_local_peer
from roost.infra.auth.revocations import revoked_by
from roost.infra.auth.tenants import Tenants
from roost.infra.process.startup import CannotStart
from roost.infra.rpc.server import RpcServer, ServiceBinding, rpc_server
from roost.infra.rpc.streams import StopSignal
from roost.infra.telemetry.exposition import serve_metrics
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.metrics import GAUGES_EVERY_S, ServiceMetrics
from roost.infra.telemetry.tracing import Spans, export_spans
from roost.infra.weights_ledger import WeightsLedger
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import CommandEffect
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import CatalogueChanged
from roost.scheduler.plans.registry import parse_plans
from roost.scheduler_driver.admin.dispatch import CommandDispatcher
from roost.scheduler_driver.admin.operations import Operations
from roost.scheduler_driver.catalogue import SchedulerCatalogue
from roost.scheduler_driver.console_source import SchedulerConsoleSource
from roost.scheduler_driver.gateway_hub import GatewayHub
from roost.scheduler_driver.observers import Observer
from roost.scheduler_driver.recorder import StartJournal, recording
from roost.scheduler_driver.servicer import SchedulerApi, SchedulerServicer
from roost.scheduler_driver.shell import DeciderShell
from roost.scheduler_driver.sidecars import Sidecars
from roost.v1 import admin_pb2_grpc, coordinator_pb2_grpc, records_pb2_grpc, scheduler_pb2, scheduler_pb2_grpc
from roost.v1.coordinator_pb2 import Welcome
lazy from roost.coordinator.database.connection import Database  # SQLAlchemy takes 0.2 s to import

SCHEDULER: Final = "roost.v1.Scheduler"
STOP_GRACE_S: Final = 2.0  # for in-flight calls; streams are closed immediately
WARMUP_S: Final = 2.0  # time for workers to reconnect; they retry at least twice per second
LEADER_CHECK_INTERVAL_S: Final = 0.1  # interval between leadership checks
MAX_TICK_S: Final = 0.25  # detects a dead worker within 1/40 of the default timeout


@dataclass(frozen=True, slots=True)
class RunningCoordinator:
    """A handle to a started coordinator: the ports that it listens on, and `reload`, which rereads its model catalogue."""

    port: int
    metrics_port: int
    reload: SchedulerCatalogue
    registry: CollectorRegistry = field(default_factory=CollectorRegistry)


@contextlib.asynccontextmanager
async def coordinator(
    settings: CoordinatorSettings, *, warmup_s: float | None = None, is_one_machine: bool = False
) -> AsyncIterator[RunningCoordinator]:
    """Run a coordinator for the duration of the block. On exit: fail health checks, end streams, finish calls, close ports.

    For `warmup_s` (default: WARMUP_S), while running workers reconnect, the Scheduler service reports itself unhealthy.
    `is_one_machine` tells clients that this is `roost serve`.

    Raises CannotStart if the catalogue is unreadable, the decision log is unwritable or a port is in use.
    """
    registry = CollectorRegistry()
    service_metrics = ServiceMetrics("coordinator", registry)
    stop = StopSignal(NAME)
    metrics = CoordinatorMetrics(registry, settings.policy)
    to_file = recording(settings.record, settings.record_bytes, plane="central", changed=metrics.update_recording, log=get_logger())
    async with _database(settings) as database, contextlib.AsyncExitStack() as stack:
        recorded, spans = stack.enter_context(to_file), stack.enter_context(export_spans("coordinator"))
        parts = _build(settings, metrics, stop, recorded, spans, database, is_one_machine=is_one_machine)
        if database is not None and database.path is not None:  # a PostgreSQL server may be slow or down
            with contextlib.suppress(DatabaseUnavailable):
                await parts.config.refresh()
        events, services = parts.events, parts.services
        listening = rpc_server(
            host=settings.host,
            port=settings.port,
            services=services,
            metrics=service_metrics.grpc,
            tls=settings.tls,
            access=replace(settings.access, has_tenants=settings.tenants is not None, identifies_all=database is not None),
            front=settings.front,
            on_dial_in=None if parts.relay is None else parts.relay.accept,
        )
        async with asyncio.TaskGroup() as tasks, listening as server:
            elections = _elections(settings, parts.leadership, server.port)
            with (
                console(parts.console_source, settings.access, gateway_console=settings.gateway_console) as pages,
                serve_metrics(registry, settings.metrics_endpoint, console=pages) as exposition,
            ):
                loops = (
                    _tick_loop(events, settings.dead_after_s),
                    _gauge_loop(events),
                    parts.dispatcher.run(parts.streams),
                    parts.connections.forget_removed(),
                    _update_health(server, stop, parts, WARMUP_S if warmup_s is None else warmup_s, is_alone=settings.is_alone),
                    parts.config.run(is_alone=settings.is_alone),
                    parts.admin.run(),
                    complete_pulls(parts.config, events.shell.view),
                    parts.records.run(),
                    *(election.run() for election in elections),
                    service_metrics.measure_event_loop_lag(),
                )
                await server.set_serving(False, SCHEDULER)
                running = [tasks.create_task(loop) for loop in loops]
                try:
                    yield RunningCoordinator(server.port, exposition.port, parts.catalogue, registry)
                finally:
                    await server.set_serving(False)
                    parts.leadership.follow("")
                    events.stop()
                    stop.set()
                    await server.stop(STOP_GRACE_S)
                    for task in running:
                        task.cancel()


@contextlib.asynccontextmanager
async def _database(settings: CoordinatorSettings) -> AsyncIterator[Database | None]:
    """Open the configured database. Raises CannotStart."""
    if not settings.database:
        yield None
        return
    with contextlib.closing(Database(settings.database)) as database:
        etcd_peers = [each if each.startswith("unix:/") else f"ipv4:{each}" for each in settings.etcd_servers]
        is_one_machine = not settings.kubernetes_lease and all(map(is_local_peer, etcd_peers))
        if database.path is not None and not is_one_machine:
            raise CannotStart("database (--database): coordinators on several machines cannot share a SQLite file; use PostgreSQL")
        await database.check()
        yield database


@dataclass(frozen=True, slots=True)
class _Parts:
    events: WorkerEvents
    streams: WorkerStreams
    connections: Connections
    dispatcher: CommandDispatcher
    services: Sequence[ServiceBinding]
    catalogue: SchedulerCatalogue
    leadership: Leadership
    console_source: SchedulerConsoleSource
    config: ClusterConfig
    admin: ConfigServicer
    records: RecordsServicer
    relay: ConnectionRelay | None


def _build(  # noqa: PLR0913 - the parts of a coordinator
    settings: CoordinatorSettings,
    metrics: CoordinatorMetrics,
    stop: StopSignal,
    recorded: StartJournal | None,
    spans: Spans,
    database: Database | None,
    *,
    is_one_machine: bool,
) -> _Parts:
    epoch = time.time_ns()
    log = get_logger()

    def send_to_scheduler(change: CatalogueChanged) -> None:
        shell.handle_event(change)

    catalogue = SchedulerCatalogue(
        settings.models, "ROOST_COORDINATOR_MODELS", on_change=send_to_scheduler, log=log, is_beside_worker=is_one_machine
    )
    view = ClusterView(
        dead_after_s=settings.dead_after_s,
        max_workers=settings.max_workers,
        catalogue=catalogue.models,
    )
    rng = random.Random()  # noqa: S311  # for load spreading, not security
    config = SchedulerConfig(
        f"c{epoch:x}",
        settings.policy,
        can_send_commands=True,
        aging_s=settings.aging_s,
        longest_wait_s=settings.max_wait_s,
        plans=parse_plans(settings.plans),
        is_one_machine=is_one_machine,
    )
    decider = Decider(view, config, rng=rng, records=DecisionRecords(settings.remember) if settings.remember else None)
    leadership = Leadership(time.monotonic, is_alone=settings.is_alone)
    streams = WorkerStreams(config.scheduler_id, leadership.check, leadership.observe)
    dispatcher = CommandDispatcher(timeout_s=settings.command_timeout_s, log=log)
    observers: list[Observer] = [metrics, LivenessObserver(log, streams)]
    if recorded is not None:
        observers.append(recorded(decider))

    def send_command(command: CommandEffect) -> None:
        if leadership.is_leading:  # followers plan the same commands but only the leader sends them
            dispatcher.submit(command)

    shell = DeciderShell(decider, clock=time.monotonic, observers=observers, load=send_command, why_skipped=catalogue.file.why_skipped)
    events = WorkerEvents(shell, metrics=metrics, log=log)
    welcome = Welcome(coordinator_epoch=epoch, dead_after_s=settings.dead_after_s, takes_changes=True)
    connections = Connections(events, streams, welcome=welcome, stop=stop, revoked=revoked_by(settings.tls_authority))
    operations = Operations(shell, streams, metrics=metrics.commands, log=log)
    sidecars = _sidecars_of(settings)
    tenants = Tenants(settings.tenants)
    state_dir = None if database is None else settings.state_dir or (database.path and database.path.parent)
    cluster_config = ClusterConfig(database, state_dir, catalogue, tenants, view, leadership, is_one_machine=is_one_machine)
    metrics.database_failing.set_function(lambda: bool(cluster_config.problem))
    uploads = Uploads(state_dir and state_dir / "uploads", settings.keep_uploads_days)
    weights_folder = state_dir or settings.state_dir
    weights = WeightsLedger(weights_folder and weights_folder / "weights.json")
    admin = ConfigServicer(cluster_config, uploads, state_dir, leadership.check, stop, weights=weights)
    records = RecordsServicer(cluster_config, view, leadership, settings.keep_records_days)
    api = SchedulerApi(
        shell,
        stop=stop,
        sidecars=sidecars,
        check=None if settings.is_alone else leadership.check,
        admit=tenants.admit,
    )
    first_sidecars = partial(_first_sidecars, sidecars)
    scheduler = SchedulerServicer(
        api, plane=scheduler_pb2.PLANE_CENTRAL, spans=spans, sidecars=first_sidecars, revoked=revoked_by(settings.tls_authority)
    )
    reachability = Reachability()
    relay = ConnectionRelay() if settings.front == "native" and settings.access.has_certificates else None
    dial_requests = DialRequests(reachability, relay, settings.access.trust_domain)
    operator = CoordinatorServicer(
        events, connections, operations, sidecars, dial_requests=dial_requests, command_timeout_s=settings.command_timeout_s
    )
    services = (
        ServiceBinding(SCHEDULER, lambda server: scheduler_pb2_grpc.add_SchedulerServicer_to_server(scheduler, server)),
        ServiceBinding("roost.v1.Coordinator", lambda server: coordinator_pb2_grpc.add_CoordinatorServicer_to_server(operator, server)),
        ServiceBinding("roost.v1.Admin", lambda server: admin_pb2_grpc.add_AdminServicer_to_server(admin, server)),
        ServiceBinding("roost.v1.Records", lambda server: records_pb2_grpc.add_RecordsServicer_to_server(records, server)),
        weights.binding,
        GatewayHub(stop, first_sidecars, is_coordinator=True, probes=reachability).binding,
    )
    console_source = SchedulerConsoleSource(shell, "coordinator", scheduler_pb2.PLANE_CENTRAL, metrics)
    return _Parts(
        events,
        streams,
        connections,
        dispatcher,
        services,
        catalogue,
        leadership,
        console_source,
        cluster_config,
        admin,
        records,
        relay,
    )


def _sidecars_of(settings: CoordinatorSettings) -> Sidecars:
    revoked = revoked_by(settings.tls_authority)
    return Sidecars() if revoked is None else Sidecars(lambda name: revoked.cutoff(f"sidecar/{name}"))


def _first_sidecars(sidecars: Sidecars, count: int) -> scheduler_pb2.Sidecars:
    addresses = sidecars.addresses()[:count]
    peer_addresses = sidecars.peer_addresses()[:count]
    return scheduler_pb2.Sidecars(addresses=addresses, peer_addresses=peer_addresses)


def _elections(settings: CoordinatorSettings, leadership: Leadership, port: int) -> Sequence[Election | LeaseElection]:
    """Return the configured leader election, or () for a single coordinator. Raises CannotStart."""
    name = f"{socket.gethostname()}:{port}"
    if settings.kubernetes_lease:
        return (LeaseElection(in_cluster_api_server(os.environ), settings.kubernetes_lease, leadership, name, clock=time.monotonic),)
    if not settings.etcd_servers:
        return ()
    return (Election(settings.etcd_servers, leadership, name, tls=settings.etcd_tls, clock=time.monotonic, key=settings.etcd_key.encode()),)


async def _update_health(server: RpcServer, stop: StopSignal, parts: _Parts, warmup_s: float, *, is_alone: bool) -> None:
    """Report the Scheduler service as healthy only while this coordinator is the leader and workers have had time to connect.

    Clients use another scheduler until then. Queued requests are rejected when leadership is lost.
    """
    await asyncio.sleep(warmup_s)
    is_serving = False
    while not stop.is_set:
        if parts.leadership.is_leading is not is_serving:
            is_serving = not is_serving
            await server.set_serving(is_serving, SCHEDULER)
            if not is_serving:
                parts.events.shell.reject_queued(NotLeading(""))
        if is_alone:  # it leads until it stops
            return
        await asyncio.sleep(LEADER_CHECK_INTERVAL_S)


async def _tick_loop(events: WorkerEvents, dead_after_s: float) -> None:
    tick_s = min(MAX_TICK_S, dead_after_s / 10)
    while True:
        await asyncio.sleep(tick_s)
        events.advance(expected_interval_s=tick_s)


async def _gauge_loop(events: WorkerEvents) -> None:
    while True:
        events.measure()
        await asyncio.sleep(GAUGES_EVERY_S)
