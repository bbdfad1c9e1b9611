"""Build and run the sidecar: the process beside each worker that gossips its state and schedules requests. Start at `sidecar`."""

import asyncio
import contextlib
import os
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from prometheus_client import CollectorRegistry

from roost.cluster.decision import PlacementRequest
from roost.cluster.view import NEVER_S, ClusterView
from roost.console.pages import console
from roost.gossip.admin import SidecarAdmin
from roost.gossip.command_routing import OtherSidecars, SidecarCommandRouter
from roost.gossip.core.local_view import LocalView, sidecar_scheduler_config
from roost.gossip.core.publishing import Publisher
from roost.gossip.core.records import SidecarRecord
from roost.gossip.core.tenant_bypass import TenantBypass
from roost.gossip.driver import NodeDriver, run_node
from roost.gossip.gossip_events import NAME, GossipEvents
from roost.gossip.keys import Keys, own_key_file, read_key_file
from roost.gossip.local_worker import LocalWorker
from roost.gossip.metrics import GossipGauges, GossipMetrics
from roost.gossip.protocol.config import Address, Config
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.messages import Status
from roost.gossip.protocol.node import Node
from roost.gossip.remote_outcomes import add_remote_outcomes
from roost.gossip.servicer import GossipServicer, SidecarAdminServicer
from roost.gossip.settings import GossipSettings
from roost.gossip.sockets import Sockets, advertised_address, bind_sockets, parse_address
from roost.gossip.wire.codec import BytesCodec
from roost.gossip.wire.keyring import BOOT_BYTES, Keyring
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes, sidecar_of
from roost.infra.auth.revocations import revoked_by
from roost.infra.auth.tenants import tenant_of_caller
from roost.infra.process.addresses import join
from roost.infra.rpc.server import RpcServer, ServiceBinding, rpc_server
from roost.infra.rpc.streams import StopSignal
from roost.infra.telemetry.exposition import serve_metrics
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.metrics import GAUGES_EVERY_S, ServiceMetrics
from roost.infra.telemetry.tracing import Spans, export_spans
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.inputs import CatalogueChanged
from roost.scheduler.plans.registry import parse_plans
from roost.scheduler_driver.admin.dispatch import CommandDispatcher
from roost.scheduler_driver.admin.operations import Operations
from roost.scheduler_driver.admin.streams import command_ids
from roost.scheduler_driver.catalogue import SchedulerCatalogue
from roost.scheduler_driver.console_source import SchedulerConsoleSource
from roost.scheduler_driver.gateway_hub import GatewayHub
from roost.scheduler_driver.observers import Observer
from roost.scheduler_driver.recorder import StartJournal, recording
from roost.scheduler_driver.servicer import SchedulerApi, SchedulerServicer
from roost.scheduler_driver.shell import DeciderShell
from roost.v1 import coordinator_pb2_grpc, gossip_pb2_grpc, scheduler_pb2, scheduler_pb2_grpc

TICK_S: Final = 0.25
GOSSIP: Final = "roost.v1.Gossip"
SCHEDULER: Final = "roost.v1.Scheduler"
COORDINATOR: Final = "roost.v1.Coordinator"  # a sidecar serves only the operator RPCs of this service


@dataclass(frozen=True, slots=True)
class RunningSidecar:
    """A handle to a running gossip sidecar, with its ports and components. The event `left` is set when an admin asks it to exit."""

    node_id: str
    port: int
    grpc_port: int
    metrics_port: int
    address: Address
    driver: NodeDriver
    events: GossipEvents
    worker: LocalWorker
    left: asyncio.Event
    reload: SchedulerCatalogue


@contextlib.asynccontextmanager
async def sidecar(settings: GossipSettings) -> AsyncIterator[RunningSidecar]:
    """Run a sidecar for the duration of the block, then shut it down gracefully.

    Raises CannotStart if a file is unreadable or a port is in use.
    """
    if settings.needs_own_key:
        settings = settings.model_copy(update={"key_file": own_key_file()})
    registry = CollectorRegistry()
    service_metrics = ServiceMetrics("gossip", registry)
    metrics = GossipMetrics(registry, settings.policy)
    to_file = recording(settings.record, settings.record_bytes, plane="gossip", changed=metrics.update_recording, log=get_logger())
    with bind_sockets(settings.host, settings.port) as sockets, to_file as recorded, export_spans("gossip") as spans:
        core = _core(settings, sockets, metrics, recorded)
        network = settings.access.trusted_network
        async with run_node(core.node, sockets, clock=time.monotonic, on_event=core.events.handle_node_event, network=network) as driver:
            runtime = _SidecarRuntime(core, driver, settings, spans)
            listening = rpc_server(
                host=settings.host,
                port=settings.grpc_port,
                services=runtime.services,
                metrics=service_metrics.grpc,
                tls=settings.tls,
                access=settings.access,
                front=settings.front,
            )
            async with asyncio.TaskGroup() as tasks, listening as server:
                console_source = SchedulerConsoleSource(
                    core.events.shell, f"sidecar of {settings.name}", scheduler_pb2.PLANE_GOSSIP, metrics, runtime.add_outcomes
                )
                with (
                    console(console_source, settings.access, gateway_console=settings.gateway_console) as pages,
                    serve_metrics(registry, settings.metrics_endpoint, console=pages) as exposition,
                ):
                    runtime.start(server.port)
                    loops = (
                        runtime.run_ticks(),
                        runtime.update_gauges(),
                        core.commands.run(runtime.router),
                        service_metrics.measure_event_loop_lag(),
                    )
                    running = [tasks.create_task(loop) for loop in loops]
                    try:
                        yield runtime.running(sockets.port, server.port, exposition.port)
                    finally:
                        await runtime.shut_down(server)
                        for task in running:
                            task.cancel()


@dataclass(frozen=True, slots=True)
class _SidecarCore:
    """The parts of the gossip sidecar, such as its gossip node and scheduler, that are built before its servers start."""

    node: Node[bytes]
    keyring: Keyring | None
    events: GossipEvents
    commands: CommandDispatcher
    metrics: GossipMetrics
    counters: Counters
    catalogue: SchedulerCatalogue


def _core(settings: GossipSettings, sockets: Sockets, metrics: GossipMetrics, recorded: StartJournal | None) -> _SidecarCore:
    """Build the gossip node, the scheduler, and the adapter that feeds gossiped worker state to the scheduler. Raises CannotStart."""

    def send_to_scheduler(change: CatalogueChanged) -> None:
        shell.handle_event(change)

    catalogue = SchedulerCatalogue(settings.models, "ROOST_GOSSIP_MODELS", on_change=send_to_scheduler, log=get_logger())
    keyring = None if settings.key_file is None else _build_keyring(read_key_file(settings.key_file), settings.cluster, settings.name)
    address = advertised_address(settings.advertise, settings.host, sockets, settings.seed_addresses)
    config = Config(name=settings.name, address=address, epoch=time.time_ns() // 1_000_000, swim=settings.swim)
    rng = random.Random()  # noqa: S311  # used only for load spreading and peer selection
    node = Node(config, rng, codec=BytesCodec(settings.cluster, keyring=keyring), now=time.monotonic())
    scheduler_config = sidecar_scheduler_config(
        f"g{config.epoch:x}",
        settings.policy,
        beside=config.name,
        aging_s=settings.aging_s,
        plans=parse_plans(settings.plans),
        longest_wait_s=settings.max_wait_s,
    )
    decider = Decider(
        ClusterView(dead_after_s=NEVER_S, catalogue=catalogue.models),
        scheduler_config,
        rng=rng,
        records=DecisionRecords(settings.remember) if settings.remember else None,
    )
    commands = CommandDispatcher(timeout_s=settings.command_timeout_s, log=get_logger())
    observers: list[Observer] = [metrics]
    if recorded is not None:
        observers.append(recorded(decider))
    shell = DeciderShell(decider, clock=time.monotonic, observers=observers, load=commands.submit)
    counters = Counters()
    local = LocalView(
        shell.handle_event, decider.view.entries, node, counters, read=record_from_bytes, wall_offset_s=time.time() - time.monotonic()
    )
    return _SidecarCore(node, keyring, GossipEvents(shell, local, node, log=get_logger()), commands, metrics, counters, catalogue)


def _build_keyring(keys: tuple[bytes, ...], cluster: str, name: str) -> Keyring:
    wall = time.time()
    return Keyring(keys, cluster=cluster, boot=os.urandom(BOOT_BYTES), wall_offset_s=wall - time.monotonic(), name=name, began_at=wall)


class _SidecarRuntime:
    """Runs a sidecar's startup, periodic tasks and shutdown, and owns the components that need a running gossip node."""

    def __init__(self, core: _SidecarCore, driver: NodeDriver, settings: GossipSettings, spans: Spans) -> None:
        log = get_logger()
        self._core = core
        self._driver = driver
        self._settings = settings
        self._spans = spans
        self._stop = StopSignal(NAME)
        self._left = asyncio.Event()
        self._publisher = Publisher(driver.publish_keys, core.counters, write=record_to_bytes)
        ids = command_ids(f"g{core.node.config.epoch:x}")
        self._worker = LocalWorker(
            settings.name, core.events, self._publisher, driver.publish_load, dead_after_s=settings.dead_after_s, ids=ids, log=log
        )
        others = OtherSidecars(core.node, settings.peer_tls)
        self.router = SidecarCommandRouter(self._worker, others, core.events, ids=ids)
        self.add_outcomes = partial(add_remote_outcomes, settings.name, others)
        self._operations = Operations(core.events.shell, self.router, metrics=core.metrics.commands, log=log)
        self._keys = Keys(core.keyring, settings.key_file, log)
        self._admin = SidecarAdmin(driver, settings.cluster, self._keys, self._left)
        self._bypass = TenantBypass(core.events.shell.decider, lambda: core.events.shell.view)  # reading the view refreshes it

    def _admit(self, request: PlacementRequest) -> PlacementRequest:
        return self._bypass.admit(request, tenant_of_caller())

    @property
    def services(self) -> tuple[ServiceBinding, ...]:
        timeout_s = self._settings.command_timeout_s
        gossip = GossipServicer(self._core.events, self._worker, self._admin, command_timeout_s=timeout_s, stop=self._stop)
        scheduler = SchedulerServicer(
            SchedulerApi(self._core.events.shell, stop=self._stop, admit=self._admit),
            plane=scheduler_pb2.PLANE_GOSSIP,
            spans=self._spans,
            add_outcomes=self.add_outcomes,
            sidecars=self._first_sidecars,
            revoked=revoked_by(self._settings.tls_authority),
        )
        admin_servicer = SidecarAdminServicer(self._operations, command_timeout_s=timeout_s)
        return (
            ServiceBinding(SCHEDULER, lambda server: scheduler_pb2_grpc.add_SchedulerServicer_to_server(scheduler, server)),
            ServiceBinding(GOSSIP, lambda server: gossip_pb2_grpc.add_GossipServicer_to_server(gossip, server)),
            ServiceBinding(COORDINATOR, lambda server: coordinator_pb2_grpc.add_CoordinatorServicer_to_server(admin_servicer, server)),
            GatewayHub(self._stop, self._first_sidecars).binding,
        )

    def _first_sidecars(self, count: int) -> scheduler_pb2.Sidecars:
        alive = (peer.name for peer in self._admin.members() if peer.status is Status.ALIVE)
        records = (sidecar_of(self._core.node.keys_of(name)) for name in alive)
        published = (record for record in records if record.grpc_address)
        first = list(islice(published, count))
        return scheduler_pb2.Sidecars(addresses=[each.grpc_address for each in first], peer_addresses=[each.for_peers for each in first])

    def start(self, grpc_port: int) -> None:
        """Publish this sidecar's gRPC addresses and join the cluster."""
        host = self._core.node.config.address[0]
        wanted = self._settings.grpc_advertise
        for_clients = join(*(parse_address(wanted, grpc_port) if wanted else (host, grpc_port)))
        self._publisher.publish_addresses(SidecarRecord(for_clients, self._settings.grpc_peer_address))
        self._driver.join(self._settings.seed_addresses)

    def running(self, port: int, grpc_port: int, metrics_port: int) -> RunningSidecar:
        core = self._core
        address = core.node.config.address
        return RunningSidecar(
            self._settings.name, port, grpc_port, metrics_port, address, self._driver, core.events, self._worker, self._left, core.catalogue
        )

    async def run_ticks(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            self._keys.reload()
            self._worker.advance(TICK_S)
            self._core.events.advance()

    async def update_gauges(self) -> None:
        while True:
            self._core.metrics.measure(self._read_gauges())
            self._core.metrics.gpus.measure(self._core.events.shell.decider.view.entries.values())
            self._core.metrics.problems.measure(self._core.events.shell.decider.view.entries, self._core.events.shell.now)
            self._core.metrics.update_queued(self._core.events.shell.decider.dispatcher.tickets(), self._bypass.tenant_of)
            self._core.metrics.update_prewarms(self._core.events.shell.placer.forecaster.prewarmed)
            await asyncio.sleep(GAUGES_EVERY_S)

    def _read_gauges(self) -> GossipGauges:
        node, events = self._core.node, self._core.events
        decider, peers, now = events.shell.decider, self._admin.members(), events.shell.now
        events.local.refresh_members(now)
        alive = [node.load_of(peer.name, now) for peer in peers if peer.status is Status.ALIVE and peer.name != node.identity.name]
        return GossipGauges(
            members=Counter(peer.status for peer in peers),
            workers=decider.view.counts(),
            ages_s=[load[1] for load in alive if load is not None],
            health_score=node.swim.health.score,
            bytes_per_s=node.rate_limiter.rate_bytes_per_s,
            interval_s=node.rate_limiter.interval_s,
            reservations=decider.placer.reservations,
            view_version=decider.view.version,
            is_worker_connected=self._worker.is_connected,
            counts=sum((Counter(each.all) for each in (node.counters, self._driver.counters, self._core.counters)), Counter()),
        )

    async def shut_down(self, server: RpcServer) -> None:
        """Shut down in order: fail health checks, end open streams, stop the server, leave the cluster."""
        await server.set_serving(False)
        self._core.events.stop()
        self._stop.set()
        await server.stop()
        await self._driver.leave()
