"""Build everything that sizes, fetches and runs a worker's models. It needs neither gRPC nor a scheduler."""

import asyncio
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from functools import partial

import psutil

from roost.cluster.catalogue import LiveCatalogue, ModelSpec
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, OPENAI, GpuSetup, engine_kind
from roost.infra.process.cpu_limit import model_threads
from roost.infra.telemetry.logs import get_logger
from roost.infra.weights_ledger import WeightsLedger
from roost.v1 import messages_pb2
from roost.v1.records_pb2 import ModelEvent
from roost.worker.adapters.files import AdapterFiles
from roost.worker.adapters.manager import AdapterManager
from roost.worker.control.catalogue.catalogue_reload import CatalogueReload
from roost.worker.control.catalogue.cluster_models import ClusterEntries, ClusterModels
from roost.worker.control.catalogue.gpu_changes import GpuChanges
from roost.worker.control.catalogue.model_description import recipe_findings
from roost.worker.control.catalogue.reconciler import Reconciler
from roost.worker.control.catalogue.weights_exchange import WeightsExchange
from roost.worker.control.model_sizes import ModelSizes
from roost.worker.control.resources.card_supply import CardSupply
from roost.worker.control.resources.gguf_spares import GgufSpareKeeper
from roost.worker.control.resources.load_times import SavedLoadTimes
from roost.worker.control.resources.memory_review import MemoryReview
from roost.worker.control.resources.ram_setup import ram_setup
from roost.worker.control.resources.read_ahead import ReadAhead
from roost.worker.control.resources.saved_sizes import SavedSizes
from roost.worker.control.resources.spare_keeper import SpareKeeper
from roost.worker.control.restarts.replacement import wait_for_other_replica
from roost.worker.control.servers.adoption import Adoption
from roost.worker.control.servers.server_contexts import ServerContexts
from roost.worker.control.servers.server_ownership import ServerOwnership
from roost.worker.control.servers.server_sync import ServerSync
from roost.worker.conversations.archive import archive_root, has_conversations
from roost.worker.conversations.matching import Conversation
from roost.worker.conversations.returns import ConversationUse
from roost.worker.conversations.saved import SavedConversation
from roost.worker.conversations.store import ConversationStore
from roost.worker.conversations.transfer import ConversationTransfer
from roost.worker.core.cache.budget import MemoryBudget
from roost.worker.core.cache.shared_ram import RamPlace
from roost.worker.core.jobs import OpenPrompt
from roost.worker.core.worker_core import Capacity, WorkerCore
from roost.worker.driver import EffectDriver
from roost.worker.engines.command.engine import CommandEngine
from roost.worker.engines.context import EngineContext, MemoryUse
from roost.worker.engines.interface import Engine, ExternalEngine
from roost.worker.engines.llama_server.engine import LlamaServerEngine
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.managed.managed_server import ManagedServers
from roost.worker.engines.openai.engine import OpenAIEngine
from roost.worker.engines.registry import build_engines
from roost.worker.execution.kv_transfer import SchedulerLink
from roost.worker.execution.pins import SavedPins, pins_file
from roost.worker.execution.preparation import ModelPreparation, PreflightChecks
from roost.worker.execution.runtime import Runtime
from roost.worker.gpu.discovery import FoundGpus
from roost.worker.gpu.health import GpuHealth
from roost.worker.gpu.monitor import GpuMonitor
from roost.worker.hosting.device_checks import DeviceChecks
from roost.worker.hosting.fetcher import Fetcher
from roost.worker.hosting.gpu_loads import GpuLoads
from roost.worker.hosting.model_history import ModelHistory
from roost.worker.hosting.model_host import LoadReports, ModelHost
from roost.worker.hosting.ram_ledger import RamLedger
from roost.worker.hosting.ram_sharing import RamSharing
from roost.worker.hosting.sleep_disk import SleepDisk
from roost.worker.hosting.weights_guard import WeightsGuard
from roost.worker.metrics import WorkerMetrics
from roost.worker.model_files.download.hub_cache import HubCache
from roost.worker.model_files.peers.file_server import FileServer
from roost.worker.model_files.peers.peer_copy import PeerCopier
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.model_files.store.unnamed_files import UnnamedFiles
from roost.worker.model_files.weights_reader import WeightsReader
from roost.worker.recipes.entry_changes import EntryChanges
from roost.worker.recipes.facts import Machine
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.memory_remedy import RamSetup, memory_remedy
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.runnable import cannot_run, warn_if_too_large, why_too_large
from roost.worker.settings import WorkerSettings

log = get_logger()


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What the models need from the rest of a worker. `monitor` has a first measurement, or is None without GPUs.

    `links` returns the connections to the schedulers, which are made from these parts.
    """

    gpus: FoundGpus
    monitor: GpuMonitor | None
    metrics: WorkerMetrics
    on_event: Callable[[ModelEvent], None]
    links: Callable[[], Sequence[SchedulerLink]]
    ledger: RamLedger | None = None  # if the worker shares its RAM


def machine_of(settings: WorkerSettings, gpus: FoundGpus, monitor: GpuMonitor | None) -> Machine:
    """Return the limits that the worker's recipes keep to."""
    host_bytes, hides_gpus = settings.memory_budget_bytes, not settings.gpu_share
    if monitor is None:
        unified_bytes = psutil.virtual_memory().total if gpus.has_unified_memory else 0
        return Machine(host_bytes, host_bytes, None, gpus.has_unified_memory, hides_gpus, unified_bytes=unified_bytes)
    space = GpuSpace.of(monitor.reader.cards, runs_builtin=gpus.is_builtin_on_gpu).with_pools(monitor.pools)
    return Machine(
        settings.memory - settings.lmcache_memory if settings.memory else monitor.max_bytes,
        host_bytes,
        space,
        gpus.has_unified_memory,
        hides_gpus,
        allows_sleep=settings.max_sleepers > 0,
    )


class WorkerModels:
    """A worker's models, from their entries to their servers. `engines` replaces the installed engines, by name."""

    def __init__(  # noqa: PLR0915 - one statement for each part
        self, settings: WorkerSettings, cluster: ClusterEntries, engines: Mapping[str, Engine] | None, around: Surroundings
    ) -> None:
        self._links, monitor, metrics, clock = around.links, around.monitor, around.metrics, time.monotonic
        models_dir, machine, catalogue, logs = (
            settings.models_dir.expanduser(),
            machine_of(settings, around.gpus, monitor),
            LiveCatalogue(),
            ModelLogs(),
        )
        store = ModelStore(
            catalogue, models_dir, packages=settings.allowed_packages, budget_bytes=settings.disk_budget, stall_s=settings.fetch_stall_s
        )
        self._sizes = ModelSizes(models_dir, machine, self._estimate_bytes)
        recipes = self._recipes = ModelRecipes(catalogue, store, self._sizes, machine)
        changes = self.changes = EntryChanges(recipes)
        pools = () if monitor is None else monitor.pools
        capacity = Capacity(
            machine.total_bytes,
            settings.slots,
            settings.queue_capacity,
            settings.aging_s,
            settings.eviction,
            pools,
            settings.max_sleepers,
            settings.protect_s,
        )
        self.conversations = ConversationStore(
            models_dir,
            settings.conversation_disk,
            self._record_saving,
            self._fetch_conversation,
            metrics.kv_cache.conversation_event,
            self._open_prompts,
        )
        core = WorkerCore(
            settings.name,
            catalogue,
            capacity,
            unmeasured_load_s=self._unmeasured_load_s,
            options_of=recipes.options_of,
            kv_inventory=self.conversations,
            remedy_of=partial(_memory_remedy, recipes, ram_setup(settings)),
        )
        driver = self._driver = EffectDriver(core)
        _report_findings(recipes, store, core.cache.budget, cluster)
        self._sharing = self._ram_sharing(settings, around.ledger)
        if settings.keep_conversations:
            _open_archive(self.conversations)
            for saved in self.conversations:
                self._report_saved(saved)
        elif has_conversations(root := archive_root(models_dir)):
            log.warning("conversations_left_on_disk", folder=str(root), why="they were kept with --keep-conversations; remove the folder")
        metrics.kv_cache.watch_conversations(lambda: self.conversations.size_bytes)
        self.engines = engines or build_engines(self._engine_context(settings, store, logs))
        openai = self.engines.get(OPENAI)
        servers = openai.servers if isinstance(openai, OpenAIEngine) else ManagedServers(os.environ, settings.name)
        self.ownership = ServerOwnership(settings, servers)
        self.conversation_transfer = ConversationTransfer(
            settings.name,
            self.conversations,
            self.list_peers,
            settings.worker_tls,
            core.copy_rate,
            self._report_saved,
        )

        history, self.file_server = ModelHistory(metrics, clock, around.on_event), FileServer(store)
        hub_cache = self._hub_cache = HubCache(os.environ, models_dir)
        unnamed = UnnamedFiles(models_dir, hub_cache, lambda: cluster.file.catalogue, cluster.uploaded_sources)
        sleep_disk = SleepDisk(driver, models_dir, settings.disk_budget, clock)
        hub_cache.make_space = lambda size_bytes: unnamed.make_space(size_bytes) | sleep_disk.make_space(size_bytes)
        store.make_space_with(lambda size_bytes: sleep_disk.fit_budget(size_bytes) | hub_cache.make_space(size_bytes))
        self._fetcher = Fetcher(
            driver, store, self.file_server, recipes, history, self._peer_copier(settings, cluster), hub_cache=hub_cache, changes=changes
        )
        self._load_times = SavedLoadTimes(driver, recipes, self._fetcher.cached_bytes, models_dir, (pool.device for pool in pools[1:]))
        gpus = self._gpu_loads = None if monitor is None or machine.gpus is None else GpuLoads(monitor, recipes, machine.gpus, logs)
        reports = LoadReports(history, metrics, logs, self._load_times.loaded)
        reader = WeightsReader(catalogue, store, hub_cache, models_dir, os.environ)
        weights = self._weights_guard(cluster, reader, changes)
        self.gpu_health = GpuHealth(around.gpus, monitor, os.environ)
        host = ModelHost(
            driver,
            self.engines,
            recipes,
            changes,
            gpus,
            reports,
            devices=DeviceChecks(self.gpu_health, recipes, core.cache.budget, gpus),
            weights=weights,
            disk=sleep_disk,
            clock=clock,
            load_timeout_s=settings.load_timeout_s,
            sharing=self._sharing,
        )
        if monitor is not None:
            monitor.watch(host.set_pools)

        checks = PreflightChecks(self.engines, clock=clock)
        checks.add_observer(history.check_failed)
        checks.add_observer(lambda error: metrics.load_ended(error.name, is_ok=False, seconds=0.0))
        self._card_supply = CardSupply(recipes, lambda query: self.ownership.peer_reports(self._links(), query=query))
        adapters = AdapterManager(driver, host, recipes, AdapterFiles(store, hub_cache))
        preparation = ModelPreparation(driver, host, recipes, checks, adapters, self._card_supply)
        pins = SavedPins(pins_file(cluster.folder, settings.node_id) if cluster.has_own_folder else None)
        runtime = self.runtime = Runtime(driver, host, preparation, metrics, clock=clock, pins=pins)
        self._memory_review = MemoryReview(driver, recipes, gpus, host.corrections, clock)
        self._read_ahead = ReadAhead(driver, self._fetcher.weight_files, self.conversations)
        command = self.engines.get(COMMAND)
        self.spare_keeper = SpareKeeper(driver, recipes, host, command.starter) if isinstance(command, CommandEngine) else None
        self._gguf_spares: GgufSpareKeeper | None = None
        if gpus is not None and isinstance(llama := self.engines.get(LLAMA_SERVER), LlamaServerEngine):
            vllm_spares = command.starter.spares if isinstance(command, CommandEngine) else None
            self._gguf_spares = GgufSpareKeeper(driver, recipes, host, llama.gpu_spares, vllm_spares)

        self._sync = ServerSync(servers, recipes, driver, runtime, on_memory=self._measured, find_peer_owner=self.ownership.find_owner)
        self._server_contexts = ServerContexts(recipes, self._check_on_server)
        self._adoption = Adoption(settings.adopt.split(",") if settings.adopt else (), os.environ, cluster.file.adopt)
        self._check = cluster.check
        self.reconciler = Reconciler(runtime, recipes, changes, self._fetcher)
        self.reload = CatalogueReload(cluster.file, driver, recipes, changes, self.reconciler, self._forget_failures, weights.pinned)
        self._cluster_models = ClusterModels(cluster, runtime, changes, self.reconciler, self.reload, self._sync.standby)
        list_peers = partial(self.list_peers, with_suspects=False)
        self._cluster_models.before_turn = lambda model: wait_for_other_replica(model, runtime.stands_in_for, list_peers, self._is_serving)
        self._gpu_changes = GpuChanges(driver, recipes, monitor, self.reconciler, self._forget_failures)
        self.gpu_health.watch(self._gpu_changes.apply)
        self._saved_sizes = SavedSizes(recipes, core.sizer, models_dir, (pool.device for pool in pools[1:]))
        self.reload.add_all()
        self._card_supply.update()

    def sharing_ram(self) -> AbstractAsyncContextManager[None]:
        """Return the context in which the worker keeps to its share of the machine's RAM, if it has one."""
        return nullcontext() if self._sharing is None else self._sharing.running()

    async def start(self, tasks: asyncio.TaskGroup, address: str) -> list[asyncio.Task[None]]:
        """Query the external model servers once, so that the worker starts with an accurate model list. Return the tasks that go on.

        `address` is the worker's advertised HOST:PORT.
        """
        await self.gpu_health.start()
        await self._adoption.refresh()
        if await self.reload.is_due():
            await self.reload()
        host = self.runtime.host
        loops = {
            "adoption": self._adoption.run(),
            "server sync": self._sync.run(),
            "server contexts": self._server_contexts.run(),
            "server ownership": self.ownership.run(self._links(), address),
            "fetches": self._fetcher.run(),
            "overwritten files": self.runtime.host.stops.watch_files(),
            "load times": self._load_times.run(),
            "server sizes": self._saved_sizes.run(),
            "card supply": self._card_supply.run(),
            "cluster models": self._cluster_models.run(),
            "weights": self._weights_exchange.run(lambda: host.weights.has_models, host.stops.stop_other_weights),
            "read-ahead": self._read_ahead.run(),
            "memory review": self._memory_review.run(),
            "GPU changes": self._gpu_changes.run(self._cluster_models.find_refusals),
            "GPU health": self.gpu_health.run(self.runtime.restart_when_idle),
        }
        if self.spare_keeper is not None:
            loops["vLLM spare"] = self.spare_keeper.run()
        if self._gguf_spares is not None:
            loops["GGUF spares"] = self._gguf_spares.run()
        started = [tasks.create_task(loop, name=name) for name, loop in loops.items()]
        await self._sync.wait_first_round()
        return started

    def _weights_guard(self, cluster: ClusterEntries, reader: WeightsReader, changes: EntryChanges) -> WeightsGuard:
        settings = cluster.settings
        suffix = f"-{settings.node_id}.json" if settings.node_id else ".json"  # workers with names can share a state folder
        ledger_file, own_file = (
            cluster.folder / f"{name}{suffix}" if cluster.has_own_folder else None for name in ("weights", "own-weights")
        )
        self.weights_ledger = ledger = WeightsLedger(ledger_file)
        self._weights_exchange = WeightsExchange(ledger, cluster, self._links, lambda: self.ownership.list_peers(self._links()))
        return WeightsGuard(settings.name, ledger, self._weights_exchange, reader, recipes=self._recipes, changes=changes, file=own_file)

    def _ram_sharing(self, settings: WorkerSettings, ledger: RamLedger | None) -> RamSharing | None:
        if ledger is None or settings.shared_budget is None:
            return None
        place = RamPlace(ledger.ram_id, settings.shared_budget.total_bytes, ledger.number, settings.name, settings.lmcache_memory)
        return RamSharing(self._driver, self._recipes, ledger, place, time.monotonic)

    def _engine_context(self, settings: WorkerSettings, store: ModelStore, logs: ModelLogs) -> EngineContext:
        return EngineContext(
            files=store,
            node_id=settings.name,
            conversations=self.conversations,
            threads=settings.threads or model_threads(settings.local_workers),
            exact_threads=settings.threads or 1,
            time_scale=settings.time_scale,
            stall_timeout_s=settings.engine_silence_s,
            key_variables=lambda: {str(spec.options.get("api_key_env", "")) for spec in self._recipes.catalogue},
            logs=logs,
            on_context=self._set_server_context,
            on_memory=self._measured,
            on_download=lambda spec, seconds: self.runtime.host.timeouts.discount_download(spec.as_replica, seconds),
            on_idle_start=lambda spec, seconds: self.runtime.host.timeouts.set_idle_start(spec.as_replica, seconds),
            retry_fraction=self._retry_fraction,
            allowed_bytes=lambda spec: (self._recipes.running.get(spec.as_replica) or self._recipes[spec.name]).allowed_bytes,
            weights_bytes=lambda spec: self._load_times.weights_bytes(spec),  # noqa: PLW0108 - it is built from the engines
            weight_files=lambda spec: self._fetcher.weight_files(spec),  # noqa: PLW0108 - likewise
            uses_spare=settings.vllm_spare,
            lmcache_bytes=settings.lmcache_memory,
            trial_timeout_s=lambda spec: self._driver.core.expected.trial_timeout_s(spec.name, settings.load_timeout_s),
            on_cache_kept=lambda spec, is_kept: self._driver.core.times.record_kv_in_ram(spec.name, is_kept=is_kept),
            sleep_folder=settings.models_dir.expanduser() / "sleep",
        )

    def _peer_copier(self, settings: WorkerSettings, cluster: ClusterEntries) -> PeerCopier | None:
        if not (settings.coordinators or settings.sidecar):
            return None
        return PeerCopier(
            settings.name,
            lambda: self.ownership.list_peers(self._links()),
            self.file_server,
            settings.worker_tls,
            cluster.uploads,
            hub_rate=lambda: self._driver.core.tiers.measured_hub_rate,
        )

    async def list_peers(self, *, with_suspects: bool = True) -> dict[str, messages_pb2.WorkerLoadReport]:
        """Return the reports of the other live workers, by name."""
        return await self.ownership.peer_reports(self._links(), with_suspects=with_suspects)

    def _is_serving(self, model: str) -> bool:
        return bool(self._driver.core.cache.serving(model))

    def _record_saving(self, model: str, token_bytes: int, checkpoint_tokens: int) -> None:
        self._driver.core.times.record_saving(model, token_bytes, checkpoint_tokens)

    def _open_prompts(self) -> list[OpenPrompt]:
        return self._driver.core.open_prompts()

    def _report_saved(self, saved: SavedConversation) -> None:
        """Report a conversation that was computed elsewhere, with the figures that schedulers need to price it."""
        core, conversation = self._driver.core, saved.conversation
        core.times.adopt_saved(conversation.owner.model, saved.token_s, saved.size_bytes // max(1, conversation.tokens))
        core.conversations_changed()
        self._driver.dispatch()

    async def _fetch_conversation(self, peer: str, wanted: Conversation, token_s: float, token_bytes: int, use: ConversationUse) -> None:
        await self.conversation_transfer.fetch(peer, wanted, token_s, token_bytes, use)

    def _unmeasured_load_s(self, spec: ModelSpec) -> float:
        engine = self.engines.get(spec.engine)
        return 0.0 if engine is None else engine.expected_load_s(spec)

    def _estimate_bytes(self, spec: ModelSpec) -> int | None:
        return engine.estimate_bytes(spec) if (engine := self._external_engine(spec.engine)) is not None else None

    def _external_engine(self, name: str) -> ExternalEngine | None:
        engine: object = self.engines.get(name)
        return engine if engine_kind(name).is_external and isinstance(engine, ExternalEngine) else None

    async def _check_on_server(self, spec: ModelSpec) -> None:
        if isinstance(engine := self.engines.get(spec.engine), OpenAIEngine):
            await engine.check(spec)

    def _measured(self, spec: ModelSpec, use: MemoryUse) -> None:
        if spec.name not in self._recipes:
            return
        before = self._recipes[spec.name].spec.memory_bytes
        if self._sizes.record(spec, use):
            self.runtime.host.stops.shed_memory(spec.as_replica)
        self._recipes.refresh(spec.as_replica)
        if (size_bytes := self._recipes[spec.name].spec.memory_bytes) != before:
            log.info("model_measured", model=spec.name, size_bytes=size_bytes)

    async def _retry_fraction(self, spec: ModelSpec) -> float:
        return (spec.gpu_setup or GpuSetup()).fraction if self._gpu_loads is None else await self._gpu_loads.retry_fraction(spec)

    def _set_server_context(self, spec: ModelSpec, tokens: int) -> None:
        if (residency := self._driver.core.cache.get(spec.as_replica)) is not None:
            self.runtime.host.corrections.listed(residency, tokens)
        if self._recipes.catalogue.set_server_context(spec, tokens):
            self._driver.catalogue_changed()

    def _forget_failures(self) -> None:
        for engine in filter(None, map(self._external_engine, self.engines)):
            engine.forget_failures()
        self._check.forget()
        self._hub_cache.forget_failures()
        self.runtime.host.forget_failures()
        self._recipes.forgive()
        for name in self._sizes.too_large():
            self._recipes.read_files(name)
        self.runtime.core.failures.clear()


def _report_findings(recipes: ModelRecipes, store: ModelStore, budget: MemoryBudget, cluster: ClusterEntries) -> None:
    """Have the worker's list of models say what its files and its memory show about each."""
    catalogue = recipes.catalogue
    catalogue.cannot_run = partial(cannot_run, recipes, store, budget, cluster)
    catalogue.why_too_large = partial(why_too_large, budget)
    catalogue.file_findings = partial(recipe_findings, recipes)
    recipes.watch_entries(partial(warn_if_too_large, recipes, budget))


def _memory_remedy(recipes: ModelRecipes, setup: RamSetup, name: str, wanted: Holding) -> str:
    if name not in recipes:
        return memory_remedy(None, wanted, setup)
    file = recipes[name].facts.file
    return memory_remedy(recipes[name].entry, wanted, setup, 0 if file is None else file.weights_bytes)


def _open_archive(store: ConversationStore) -> None:
    try:
        store.open_archive()
    except OSError as error:
        raise InvalidField("keep_conversations", f"needs a --models-dir that it can write to: {error}") from error
