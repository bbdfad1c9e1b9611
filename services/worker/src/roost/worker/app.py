"""Build the worker's components and run them together."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from prometheus_client import CollectorRegistry

from roost.cluster.catalogue import Catalogue
from roost.cluster.gpu_status import GPU_LOST, GPU_NEEDS_BUILD, GPU_OFF, GpuStatus
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER
from roost.cluster.models.builtin_models import marked_builtin_catalogue
from roost.cluster.readiness import READY, READY_SERVICE
from roost.cluster.replica import model_of
from roost.cluster.sizes import format_size
from roost.infra.auth.tenants import Tenants
from roost.infra.catalogue_file import CatalogueFile
from roost.infra.process.rollout import take_rollout_mark
from roost.infra.records.sender import RecordSender
from roost.infra.rpc.channels import MAX_FORWARD_BYTES
from roost.infra.rpc.server import RpcServer, ServiceBinding, rpc_server
from roost.infra.telemetry.exposition import serve_metrics
from roost.infra.telemetry.logs import get_logger
from roost.infra.telemetry.metrics import ServiceMetrics
from roost.infra.telemetry.tracing import export_spans
from roost.infra.weights_ledger import WeightsLedger
from roost.v1 import coordinator_pb2, gossip_pb2, worker_pb2, worker_pb2_grpc
from roost.v1.records_pb2 import ModelEvent
from roost.worker.control.assembly import Surroundings, WorkerModels
from roost.worker.control.catalogue.catalogue_reload import CatalogueReload
from roost.worker.control.catalogue.cluster_models import ClusterEntries
from roost.worker.control.catalogue.entry_check import EntryCheck
from roost.worker.control.resources.ram_setup import ledger_of, warn_of_excess
from roost.worker.control.resources.spare_keeper import SpareKeeper
from roost.worker.control.restarts.drain import finish_requests
from roost.worker.control.restarts.former_replicas import FormerReplicas
from roost.worker.control.restarts.former_sleepers import FormerSleepers
from roost.worker.control.restarts.pins import keep_pinned
from roost.worker.control.restarts.replacement import replace_replicas
from roost.worker.control.restarts.restoration import Restoration
from roost.worker.control.restarts.sleeper_restoration import SleeperRestoration
from roost.worker.control.schedulers.advertised_address import advertised_address, follow_address
from roost.worker.control.schedulers.commands import CommandHandler
from roost.worker.control.schedulers.dialler import Dialler
from roost.worker.control.schedulers.peers import CoordinatorStream, SidecarAddresses, SidecarStream, TermFence
from roost.worker.control.schedulers.report_link import ReportLink, ReportPeer, ReportSource
from roost.worker.control.schedulers.reporter import Reporter
from roost.worker.conversations.store import ConversationStore
from roost.worker.core.reporting.report_schedule import MIN_GAP_S
from roost.worker.core.reporting.reports import ReportBuilder
from roost.worker.engines import boundary
from roost.worker.engines.interface import Engine, ServerLoad
from roost.worker.execution.kv_transfer import KvTransfer
from roost.worker.execution.restart import MIGRATION_TIMEOUT_S
from roost.worker.execution.runtime import Runtime
from roost.worker.gpu.discovery import FoundGpus, find_gpus
from roost.worker.gpu.monitor import GpuMonitor
from roost.worker.hosting.ram_ledger import RamLedger
from roost.worker.machine_metrics import MachineMetrics
from roost.worker.metrics import WorkerMetrics
from roost.worker.model_files.download.hub_names import HubNames
from roost.worker.recipes.entry_changes import ChangeStage
from roost.worker.rpc.codec import TenantResolver
from roost.worker.rpc.delivery import Deliveries
from roost.worker.rpc.servicer import WorkerServicer
from roost.worker.settings import MODELS_VARIABLE, WorkerSettings
from roost.worker.tasks import task_scope, wait_at_most

SERVICE = worker_pb2.DESCRIPTOR.services_by_name["Worker"].full_name
IDLE_CHECK_S = 1.0  # interval between checks for idle models to unload
MAX_GAUGE_GAP_S = 0.5  # well below any interval between scrapes
HEALTH_INTERVAL_S = 1.0  # health is polled, because losing all schedulers raises no event
LINK_CLOSE_TIMEOUT_S = 3.0  # time allowed to send the final reports and close the streams

HAND_OVER_S: Final = 60.0  # for saved conversations, within the drain timeout: about 6 GB at 1 Gbit/s
Link = (
    ReportLink[coordinator_pb2.ConnectRequest, coordinator_pb2.ConnectResponse]
    | ReportLink[gossip_pb2.PublishRequest, gossip_pb2.PublishResponse]
)
Links = tuple[Link, ...]
log = get_logger()


@dataclass(frozen=True, slots=True)
class RunningWorker:
    """A started worker and its components."""

    node_id: str
    port: int
    metrics_port: int
    address: str
    runtime: Runtime
    reporter: Reporter
    links: Links
    reload: CatalogueReload
    spare_keeper: SpareKeeper | None = None
    registry: CollectorRegistry = field(default_factory=CollectorRegistry)


@asynccontextmanager
async def worker(settings: WorkerSettings, engines: Mapping[str, Engine] | None = None) -> AsyncIterator[RunningWorker]:
    """Run a worker for the duration of the block. A normal exit drains it first; an exception does not.

    `engines` replaces the built-in engines, by name. Raises CannotStart (PortTaken if a port is in use) before listening.
    """
    default = Catalogue if settings.adopt else marked_builtin_catalogue
    check, names = EntryCheck(settings), HubNames(settings.models_dir, os.environ)
    file = CatalogueFile(settings.models, MODELS_VARIABLE, default=default, worker=settings.name, check=check, resolver=names)
    cluster = ClusterEntries(settings, file, check)
    with ledger_of(settings) as ledger:
        async with (
            _gpus(settings, file.catalogue) as (gpus, monitor),
            _worker(settings, cluster, engines, gpus, monitor, ledger) as running,
        ):
            yield running


@asynccontextmanager
async def _gpus(settings: WorkerSettings, catalogue: Catalogue) -> AsyncIterator[tuple[FoundGpus, GpuMonitor | None]]:
    """Discover the worker's GPUs. Yield the GPUs and their memory monitor, which is None if no GPU has dedicated memory."""
    always_probes = settings.models is not None and any(spec.engine in (LLAMA_SERVER, COMMAND) for spec in catalogue)
    gpus = await find_gpus(os.environ, always_probes=always_probes) if settings.gpu_share else FoundGpus(status=GpuStatus(GPU_OFF))
    engines = {spec.engine for spec in catalogue if not spec.is_builtin}
    has_only_other_servers = COMMAND in engines and LLAMA_SERVER not in engines
    is_harmless = gpus.status.state == GPU_NEEDS_BUILD and gpus.reader is not None and has_only_other_servers
    if gpus.problem and gpus.status.state != GPU_LOST and not is_harmless:  # GpuHealth logs a loss
        log.warning("gpu_not_used", why=gpus.problem)
    if gpus.reader is None:
        warn_of_excess(settings)
        yield gpus, None
        return
    try:
        monitor = GpuMonitor(gpus.reader, settings.memory_budget_bytes, settings.gpu_share)
        await monitor.sample()
        log.info("gpus_found", gpus=[f"{pool.name} {pool.device} {format_size(pool.capacity_bytes)}" for pool in monitor.pools[1:]])
        yield gpus, monitor
    finally:
        await gpus.reader.close()


@asynccontextmanager
async def _worker(
    settings: WorkerSettings,
    cluster: ClusterEntries,
    engines: Mapping[str, Engine] | None,
    gpus: FoundGpus,
    monitor: GpuMonitor | None,
    ledger: RamLedger | None,
) -> AsyncIterator[RunningWorker]:
    service_metrics = ServiceMetrics("worker", CollectorRegistry())
    metrics = WorkerMetrics(service_metrics.registry)
    service_metrics.registry.register(MachineMetrics(settings.models_dir.expanduser(), monitor))
    records = RecordSender(
        settings.coordinators, settings.coordinator_tls, cluster.folder, service_metrics.registry, lambda: cluster.follower.last
    )
    models = WorkerModels(
        settings, cluster, engines, Surroundings(gpus, monitor, metrics, partial(_add_record, records, settings), lambda: links, ledger)
    )
    runtime, reload = models.runtime, models.reload
    runtime.restart.check = reload.check_file
    builder = ReportBuilder(runtime.core, epoch=time.time_ns(), http_address=settings.http_address, peer_address=settings.peer_address)
    reporter = Reporter(builder, lambda: None if monitor is None else monitor.utilization)
    builder.gpu_status = gpus.status
    models.gpu_health.watch(lambda _: setattr(builder, "gpu_status", models.gpu_health.status))
    dialler = Dialler()
    links: Links = build_links(settings, runtime, reporter, metrics, dialler)
    dialler.is_superseded = lambda: any(link.is_superseded for link in links)
    kv_transfer = KvTransfer(settings.name, links, settings.worker_tls, metrics, clock=time.monotonic, limit_bytes=settings.state_memory)
    former = FormerReplicas(cluster.folder, settings.node_id)
    restoration = Restoration(runtime, cluster.file, former, partial(models.list_peers, with_suspects=False), reporter.set_readiness)
    sleepers = SleeperRestoration(runtime, FormerSleepers(cluster.folder if cluster.has_own_folder else None, settings.node_id))
    store, conversations = models.conversations, models.conversation_transfer
    deliveries = Deliveries(runtime, kv_transfer, metrics, clock=time.monotonic, reader_timeout_s=settings.reader_timeout_s)
    with (
        export_spans("worker") as spans,
        serve_metrics(service_metrics.registry, settings.metrics_endpoint) as metrics_server,
    ):
        servicer = WorkerServicer(
            runtime,
            reporter,
            deliveries,
            kv_transfer,
            claims=models.ownership.claims,
            files=models.file_server,
            conversations=conversations,
            request_memory_bytes=settings.request_memory,
            spans=spans,
            tenants=TenantResolver(None if settings.tenants is None else Tenants(settings.tenants), lambda: cluster.follower.has_had_keys),
            registry=service_metrics.registry,
        )
        listening = _build_server(settings, servicer, models.weights_ledger, service_metrics)
        async with (
            records.running(),
            models.sharing_ram(),
            _closing(models.engines),
            runtime.host.running(),
            models.reconciler.running(),
            _saving(store),
            listening as server,
            aclosing(dialler),
            task_scope() as tasks,
        ):
            builder.address = await asyncio.to_thread(advertised_address, settings, server.port)
            dialler.server = server.native
            await server.set_serving(False, READY_SERVICE)
            model_tasks = await models.start(tasks, builder.address)
            link_tasks = [(link, tasks.create_task(link.run(), name="scheduler link")) for link in links]
            background = [
                *model_tasks,
                *([] if monitor is None else [tasks.create_task(monitor.run(), name="gpu")]),
                tasks.create_task(follow_address(settings, reporter), name="address"),
                tasks.create_task(keep_pinned(runtime), name="pins"),
                tasks.create_task(deliveries.run(), name="deliveries"),
                tasks.create_task(_update_gauges(reporter, runtime, store, metrics), name="gauges"),
                tasks.create_task(_update_health(server, runtime, links), name="health"),
                tasks.create_task(restoration.run(partial(_is_linked, links)), name="restoration"),
                tasks.create_task(sleepers.run(lambda: _is_linked(links) and restoration.readiness == READY), name="former sleepers"),
                tasks.create_task(sleepers.keep_record(), name="record of sleepers"),
                tasks.create_task(_update_readiness(server, models, links, restoration, metrics), name="readiness"),
                tasks.create_task(_unload_idle(runtime, store), name="idle models"),
                tasks.create_task(service_metrics.measure_event_loop_lag(), name="event-loop lag"),
            ]
            yield RunningWorker(
                runtime.core.node_id,
                server.port,
                metrics_server.port,
                builder.address,
                runtime,
                reporter,
                links,
                reload,
                models.spare_keeper,
                service_metrics.registry,
            )
            await sleepers.leave()
            await _prepare_successor(models, links, restoration, settings)
            await _shut_down(server, models, kv_transfer, link_tasks, settings)
            for task in background:
                task.cancel()


def _add_record(records: RecordSender, settings: WorkerSettings, event: ModelEvent) -> None:
    event.worker, event.worker_slots = settings.name, settings.slots
    records.batch().events.append(event)


def _build_server(
    settings: WorkerSettings, servicer: WorkerServicer, ledger: WeightsLedger, metrics: ServiceMetrics
) -> AbstractAsyncContextManager[RpcServer]:
    binding = ServiceBinding(
        SERVICE,
        lambda server: worker_pb2_grpc.add_WorkerServicer_to_server(servicer, server),
        large_methods=("Forward",),
        max_message_bytes=MAX_FORWARD_BYTES,
        heartbeat=worker_pb2.ForwardResponse(progress=worker_pb2.Progress()),
    )
    return rpc_server(
        host=settings.host,
        port=settings.port,
        services=[binding, ledger.binding],
        metrics=metrics.grpc,
        tls=settings.tls,
        access=replace(settings.access, has_tenants=settings.tenants is not None),
        front=settings.front,
    )


def build_links(settings: WorkerSettings, runtime: Runtime, reporter: Reporter, metrics: WorkerMetrics, dialler: Dialler) -> Links:
    """Create the worker's connection to each configured scheduler, for sending state reports and receiving commands. Does not connect."""
    links: list[Link] = []
    sidecar, term_fence = SidecarAddresses(), TermFence()
    for number, coordinator in enumerate(settings.coordinators, 1):
        outcomes = runtime.core.add_outcome_buffer() if links else runtime.core.outcomes
        peer, source = ReportPeer(coordinator, settings.coordinator_tls), ReportSource(runtime, reporter, outcomes)
        dial_out = partial(dialler.handle, coordinator=coordinator) if _can_dial_out(settings) else None
        stream = CoordinatorStream(CommandHandler(runtime, clock=time.monotonic), sidecar, term_fence, number, dial_out)
        links.append(ReportLink(stream, peer, source, metrics, settings.report_interval_s))
    if settings.sidecar:
        outcomes = runtime.core.add_outcome_buffer() if links else runtime.core.outcomes
        peer, source = ReportPeer(settings.sidecar, settings.sidecar_tls), ReportSource(runtime, reporter, outcomes)
        sidecar_stream = SidecarStream(CommandHandler(runtime, clock=time.monotonic), sidecar)
        links.append(ReportLink(sidecar_stream, peer, source, metrics, settings.report_interval_s))
    return tuple(links)


def _can_dial_out(settings: WorkerSettings) -> bool:
    """Return whether both ends of a connection are known by their certificates. Without that, a caller's address decides its role."""
    return settings.front == "native" and settings.access.has_certificates and settings.token_file is None


async def _prepare_successor(models: WorkerModels, links: Links, restoration: Restoration, settings: WorkerSettings) -> None:
    """In a rollout, have the replicas replaced, and record them. The restart of a lone worker is no rollout."""
    runtime, list_peers = models.runtime, partial(models.list_peers, with_suspects=False)
    if take_rollout_mark():
        restoration.leave()
        restoration.save(_working_before_change(models))
        ready = {each.model for each in runtime.core.cache.resident if each.is_serving}
        if ready and not runtime.core.is_draining:
            limit_s = settings.finish_timeout_s
            await wait_at_most(limit_s, replace_replicas(settings.name, ready, links, list_peers, limit_s))
            restoration.save(_working_before_change(models))
    elif runtime.restart.is_wanted and await list_peers():
        restoration.leave()
        restoration.save(_working_before_change(models))


def _working_before_change(models: WorkerModels) -> list[str]:
    return [name for name, change in models.changes.pending.items() if change.is_proven]


async def _shut_down(
    server: RpcServer,
    models: WorkerModels,
    kv_transfer: KvTransfer,
    link_tasks: Sequence[tuple[Link, asyncio.Task[None]]],
    settings: WorkerSettings,
) -> None:
    """Shut down in order: fail health checks, drain, migrate unfinished requests and all KV caches, disconnect from schedulers."""
    await server.set_serving(False)
    until = time.monotonic() + settings.finish_timeout_s
    list_peers = partial(models.list_peers, with_suspects=False)
    await finish_requests(models.runtime, list_peers, move_after_s=settings.drain_timeout_s, finish_s=settings.finish_timeout_s)
    await wait_at_most(MIGRATION_TIMEOUT_S, kv_transfer.wait_fetched())
    await wait_at_most(min(HAND_OVER_S, until - time.monotonic()), models.conversation_transfer.hand_over())
    for link, _ in link_tasks:
        link.close()
    if link_tasks:  # also those that await a welcome, because their scheduler may already route here
        await asyncio.wait([task for _, task in link_tasks], timeout=LINK_CLOSE_TIMEOUT_S)
    for _, task in link_tasks:
        task.cancel()


def _is_linked(links: Links) -> bool:
    return not links or any(link.is_connected for link in links)


def _is_serving(runtime: Runtime, links: Links) -> bool:
    return not runtime.core.is_draining and (not links or any(link.can_route_here for link in links))


async def _update_readiness(
    server: RpcServer, models: WorkerModels, links: Links, restoration: Restoration, metrics: WorkerMetrics
) -> None:
    has_linked = False
    while True:
        has_linked |= _is_linked(links)
        is_ready = has_linked and restoration.readiness == READY and _is_serving(models.runtime, links)
        await server.set_serving(is_ready, READY_SERVICE)
        failed = [name for name, change in models.changes.pending.items() if change.stage is ChangeStage.FAILED]
        metrics.set_stopped_rollout(min([*map(model_of, restoration.problems), *failed], default=""))
        await asyncio.sleep(HEALTH_INTERVAL_S)


async def _update_health(server: RpcServer, runtime: Runtime, links: Links) -> None:
    """Set gRPC health to NOT_SERVING while the worker drains or no scheduler can route to it."""
    reported = True
    while True:
        runtime.drain_changed.clear()
        if _is_serving(runtime, links) != reported:
            reported = not reported
            await server.set_serving(reported)
        await wait_at_most(HEALTH_INTERVAL_S, runtime.drain_changed.wait())


async def _unload_idle(runtime: Runtime, store: ConversationStore) -> None:
    while True:
        await asyncio.sleep(IDLE_CHECK_S)
        runtime.unload_idle()
        store.expire()


async def _update_gauges(reporter: Reporter, runtime: Runtime, store: ConversationStore, metrics: WorkerMetrics) -> None:
    """Update the gauges from the worker's state after each change, and less often while the changes never stop."""
    gap_s = MIN_GAP_S
    changed, catalogue_version = asyncio.Event(), -1
    runtime.subscribe(changed.set)
    while True:
        changed.clear()
        if catalogue_version != runtime.core.catalogue_version:
            catalogue_version = runtime.core.catalogue_version
            metrics.init_series([spec.name for spec in runtime.core.catalogue])
        state = reporter.state()
        metrics.update_gauges(state)
        loads = {each.replica: ServerLoad(fill) for each in store.servers if (fill := each.cache_fill()) is not None}
        metrics.activity.update(runtime.core, state, loads | runtime.host.server_loads.by_replica, time.monotonic())
        await asyncio.sleep(gap_s)
        gap_s = min(MAX_GAUGE_GAP_S, 1.2 * gap_s) if changed.is_set() else MIN_GAP_S
        await wait_at_most(1.0, changed.wait())  # GPU utilisation changes without an event


@asynccontextmanager
async def _saving(store: ConversationStore) -> AsyncIterator[None]:
    """Close the store before the models, which would otherwise save conversations that are about to be deleted."""
    with closing(store):
        yield
        await store.keep_all()


@asynccontextmanager
async def _closing(engines: Mapping[str, Engine]) -> AsyncIterator[None]:
    try:
        yield
    finally:
        for name, engine in engines.items():
            await boundary.close(engine, name)
