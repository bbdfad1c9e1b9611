"""Own the worker's model list (catalogue) and engines, and keep the list in sync with models.toml, model files and running servers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol

from roost.cluster.catalogue import ModelSpec
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.model_spec import OPENAI
from roost.service.catalogue_file import CatalogueFile
from roost.service.process.cpu_limit import model_threads
from roost.worker.context.growth import ContextGrowth
from roost.worker.control.adoption import Adoption
from roost.worker.control.catalogue_reload import CatalogueReload
from roost.worker.control.cluster_models import ClusterModels
from roost.worker.control.load_times import SavedLoadTimes
from roost.worker.control.model_sizes import Budgets, ModelSizes
from roost.worker.control.server_ownership import ServerOwnership
from roost.worker.control.server_sync import ServerSync
from roost.worker.conversations.store import ConversationStore
from roost.worker.core.cache.residency import Residency
from roost.worker.driver import EffectDriver
from roost.worker.engines.context import EngineContext
from roost.worker.engines.interface import Engine, ExternalEngine
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.managed.managed_server import ManagedServers
from roost.worker.engines.openai.engine import OpenAIEngine
from roost.worker.engines.registry import build_engines
from roost.worker.execution.kv_transfer import SchedulerLink
from roost.worker.execution.runtime import Runtime
from roost.worker.gpu.discovery import FoundGpus
from roost.worker.gpu.monitor import GpuMonitor
from roost.worker.hosting.gpu_loads import GpuLoads
from roost.worker.model_files.fetcher import Fetcher
from roost.worker.model_files.peers.file_server import FileServer
from roost.worker.model_files.peers.peer_copy import PeerCopier
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.plans.gpu_placement import GpuPlanner
from roost.worker.requests.replaced_files import ReplacedFiles
from roost.worker.settings import WorkerSettings


class CatalogueListener(SchedulerLink, Protocol):
    """A connection to a scheduler, over which the worker can resend its list of configured models."""

    def resend_catalogue(self) -> None: ...


class ModelSources:
    """Owns the worker's list of configured models and its inference engines. Call `connect` and then `start`.

    `monitor` measures GPU memory, and must already have a first measurement. It is None on a worker without GPUs.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        file: CatalogueFile,
        cluster: ClusterModels,
        engines: Mapping[str, Engine] | None,
        gpus: FoundGpus,
        monitor: GpuMonitor | None,
    ) -> None:
        self._file = file
        self._cluster = cluster
        self.state_dir = cluster.folder
        self._monitor = monitor
        self._hides_gpus = not settings.gpu_share
        self.catalogue = file.catalogue
        self.logs = ModelLogs()
        models_dir = settings.models_dir.expanduser()
        store = self._store = ModelStore(
            self.catalogue,
            models_dir,
            packages=settings.allowed_packages,
            budget_bytes=settings.disk_budget,
            stall_s=settings.fetch_stall_s,
        )
        self.file_server = FileServer(store)
        self._settings = settings
        self.budgets = Budgets(settings.memory_budget_bytes, settings.memory_budget_bytes, gpus.has_unified_memory)
        self._planner = None
        if monitor is not None:
            self.budgets = replace(self.budgets, total_bytes=settings.memory or monitor.max_bytes)
            self._planner = GpuPlanner(monitor.reader.cards, store.existing_file, is_builtin_on_gpu=gpus.is_builtin_on_gpu)
            self._planner.set_pools(monitor.pools)
        self._sizes = ModelSizes(self.catalogue, store, models_dir, self.budgets, self._planner)
        self.conversations = ConversationStore(models_dir, settings.conversation_disk)
        self._context = EngineContext(
            files=store,
            conversations=self.conversations,
            threads=settings.threads or model_threads(settings.local_workers),
            exact_threads=settings.threads or 1,
            time_scale=settings.time_scale,
            stall_timeout_s=settings.engine_silence_s,
            logs=self.logs,
            on_context=self._set_context,
            on_memory=self._sizes.record,
            on_download=lambda spec, seconds: self._runtime.host.discount_download(spec.name, seconds),
            allowed_bytes=self._sizes.allowed_bytes,
            weights_bytes=lambda spec: self._load_times.weights_bytes(spec),  # noqa: PLW0108 - set in attach_fetcher
        )
        self.engines = engines or build_engines(self._context)
        self._sizes.apply(self.engines, self._file.written)
        openai = self.engines.get(OPENAI)
        self.servers = openai.servers if isinstance(openai, OpenAIEngine) else ManagedServers(os.environ)
        self.servers.node_id = settings.name
        self.ownership = ServerOwnership(settings, self.servers)
        self._adoption = Adoption(settings.adopt.split(",") if settings.adopt else (), os.environ, self._file.adopt)
        self._links: Sequence[CatalogueListener] = ()

    def attach_fetcher(self, driver: EffectDriver) -> None:
        """Set up on-demand downloads of model files, the growth of contexts and saved load times. Call this before `connect`."""
        self._contexts = ContextGrowth(driver, self._store, lambda: self._file.written, self._reshape)
        self._contexts.catalogue_applied()
        self._fetcher = Fetcher(
            driver, self._store, self.file_server, replan=self._files_arrived, on_sizes=self._resend, on_failed=self._fetch_failed
        )
        self._fetcher.set_catalogue(self._file.written)
        self._replaced = ReplacedFiles(driver, self._store, self._files_replaced, self._mark_lost)
        self._replaced.catalogue_applied(self._file.written)
        gpus = () if self._monitor is None else (pool.device for pool in self._monitor.pools[1:])
        self._load_times = SavedLoadTimes(driver, self._store, self._fetcher.cached_bytes, self._settings.models_dir.expanduser(), gpus)
        self._load_times.catalogue_applied(self._file.written)

    def connect(self, runtime: Runtime, links: Sequence[CatalogueListener]) -> CatalogueReload:
        """Attach the request runtime and the scheduler connections (`links`). Return a callable that reloads models.toml."""
        self._runtime, self._links = runtime, links
        self._sizes.on_change, self._sizes.is_loaded = self._resize, lambda name: runtime.core.cache.get(name) is not None
        self._sizes.on_overrun = runtime.host.shed_memory
        self.conversations.on_saving = runtime.core.times.record_saving
        runtime.host.on_load_timed = self._load_times.loaded
        runtime.host.hides_gpus = self._hides_gpus
        if self.budgets.has_unified_memory and self._monitor is None:
            runtime.host.unified_bytes = self._sizes.allowed_bytes
        runtime.preparation.contexts, runtime.preparation.files = self._contexts, self._replaced
        runtime.serve_adapters(self.catalogue, self._context.files)
        if self._monitor is not None and self._planner is not None:
            runtime.host.gpus = GpuLoads(self._monitor, self._planner, self._sizes, self.catalogue, self._context)
            self._monitor.on_pools = partial(self._pools_sampled, self._planner)
        self._sync = ServerSync(
            self.servers,
            self.catalogue,
            runtime,
            on_memory=self._sizes.record,
            on_offer_change=self._resend,
            find_peer_owner=self.ownership.find_owner,
        )
        self._reload = CatalogueReload(self._file, runtime, self._catalogue_applied, self._replaced.reconfigured)
        return self._reload

    async def start(self, tasks: asyncio.TaskGroup, address: str) -> list[asyncio.Task[None]]:
        """Query the external model servers once, so that the worker starts with an accurate model list. Return the tasks that keep polling.

        `address` is the worker's advertised HOST:PORT.
        """
        settings = self._settings
        if settings.coordinators or settings.sidecar:
            list_peers = partial(self.ownership.list_peers, self._links)
            self._fetcher.peers = PeerCopier(settings.name, list_peers, self.file_server, settings.worker_tls, self._cluster.uploads)
        await self._adoption.refresh()
        if self._reload.is_due():
            await self._reload()
        started = [tasks.create_task(self._adoption.run(), name="adoption"), tasks.create_task(self._sync.run(), name="server sync")]
        started.append(tasks.create_task(self.ownership.run(self._links, address), name="server ownership"))
        started.append(tasks.create_task(self._fetcher.run(), name="fetches"))
        started.append(tasks.create_task(self._replaced.run(), name="replaced files"))
        started.append(tasks.create_task(self._load_times.run(), name="load times"))
        started.append(tasks.create_task(self._cluster.run(self._runtime.core, self._reload, self.logs), name="cluster models"))
        await self._sync.wait_first_round()
        return started

    def _catalogue_applied(self) -> None:
        self._sizes.apply(self.engines, self._file.written)
        self._contexts.catalogue_applied()
        self._fetcher.set_catalogue(self._file.written)
        self._replaced.catalogue_applied(self._file.written)
        self._load_times.catalogue_applied(self._file.written)
        self._sync.catalogue_changed()
        for engine in self.engines.values():
            if isinstance(engine, ExternalEngine):
                engine.forget_failures()
        self._resend()  # a reload also resets a size that was measured above the budget
        self._cluster.follower.confirm()

    def _files_arrived(self, name: str) -> None:
        if name in self._file.written:
            self._load_times.refresh(self._file.written.get(name))
            self._sizes.files_arrived(self.engines, self._file.written.get(name))
            self._contexts.files_arrived(name)

    def _fetch_failed(self, residency: Residency, why: str) -> None:
        self._runtime.host.history.load_failed(residency, why)

    def _mark_lost(self, residency: Residency, why: str) -> None:
        self._runtime.host.mark_lost(residency, why, "changed")

    def _files_replaced(self, name: str) -> None:
        if self._planner is not None:
            self._planner.forget(name, is_changed=True)
        self._files_arrived(name)

    def _reshape(self, configured: ModelSpec) -> None:
        if self._planner is not None and configured.context_tokens != self.catalogue.get(configured.name).context_tokens:
            self._planner.forget(configured.name, is_changed=True)  # its GPU measurements are of another KV cache
        self._sizes.files_arrived(self.engines, configured)

    def _pools_sampled(self, planner: GpuPlanner, pools: tuple[MemoryPool, ...]) -> None:
        if planner.set_pools(pools):  # first, so that a waiting load gets fewer layers instead of an error
            self._sizes.replan_gpu_models()
        self._runtime.host.set_pools(pools)

    def _resize(self, spec: ModelSpec) -> None:
        self._runtime.host.resize(spec)
        self._resend()

    def _set_context(self, spec: ModelSpec, tokens: int) -> None:
        if self.catalogue.set_server_context(spec, tokens):
            self._resend()

    def _resend(self) -> None:
        for link in self._links:
            link.resend_catalogue()
