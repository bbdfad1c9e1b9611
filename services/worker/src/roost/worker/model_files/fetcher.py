"""Run the model downloads that the worker's state machine (`WorkerCore`) requests, and tell it which models' files are on disk."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed, NoCapacity, RoostError
from roost.cluster.memory.pools import Holding
from roost.service.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Residency
from roost.worker.core.effects import Effect, StartFetch, StartLoad, StopFetch
from roost.worker.core.tiers import ModelFiles
from roost.worker.driver import EffectDriver
from roost.worker.model_files.download.hub_cache import HubCache
from roost.worker.model_files.fetch_job import PeerFiles
from roost.worker.model_files.peers.file_server import FileServer
from roost.worker.model_files.store.inventory import FileLease
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.model_files.store.paths import is_built

MAX_RUNNING: Final = 4  # further fetches wait
PROGRESS_S: Final = 0.5
SCAN_S: Final = 1.0  # between scans of the disk, where other processes add and remove files
SCAN_SHARE: Final = 0.02  # the most of its time that a worker with a large catalogue spends on scans

log = get_logger()


class Fetcher:
    """Runs a worker's model downloads, and protects the files of models in use from deletion.

    - `replan`: called after a download, to recompute the model's memory requirement.
    - `on_sizes`: called to send updated download sizes to the schedulers.
    - `on_failed`: called with a failed download and its cause.
    - `peers`: copies files from other workers, or None if that is disabled.
    """

    def __init__(
        self,
        driver: EffectDriver,
        store: ModelStore,
        server: FileServer,
        *,
        replan: Callable[[str], None],
        on_sizes: Callable[[], None],
        on_failed: Callable[[Residency, str], None],
    ) -> None:
        self.peers: PeerFiles | None = None
        self._driver = driver
        self._core = driver.core
        self._store = store
        self._hub_cache = HubCache(os.environ)
        self._server = server
        self._replan = replan
        self._on_sizes = on_sizes
        self._on_failed = on_failed
        self._specs: dict[str, ModelSpec] = {}  # the models that may need a fetch, as the catalogue file states them
        self._adapters: dict[str, list[ModelSpec]] = {}  # by base model; their files are in use while the base model is
        self._files: dict[str, ModelFiles] = {}
        self._version = 0  # grows with each change that makes a running scan stale
        self._leases: dict[str, FileLease] = {}
        self._fetches: dict[Residency, asyncio.Task[None]] = {}
        self._running = asyncio.Semaphore(MAX_RUNNING)
        self._threads = ThreadPoolExecutor(2 * MAX_RUNNING, "fetch")  # not the default pool, which a long download would starve
        driver.add_observer(self._handle_effect)

    def set_catalogue(self, configured: Iterable[ModelSpec]) -> None:
        """Apply the model list from models.toml, and record which of those models have their files on disk."""
        specs = list(configured)
        self._hub_cache.set_catalogue(specs)
        before, self._specs = self._specs, {spec.name: spec for spec in specs if is_built(spec) or spec.name in self._hub_cache}
        self._adapters = {}
        for spec in specs:
            if spec.base:
                self._adapters.setdefault(spec.base, []).append(spec)
        self._server.offered = self._store.downloads_of(specs)
        self._store.keep_named_files(specs)
        self._core.fetches.set_files(dict.fromkeys(before.keys() - self._specs.keys()))
        self._files = self._scan(self._specs)
        self._set_files(self._files)
        self._driver.dispatch()

    def cached_bytes(self, spec: ModelSpec) -> int:
        """Return the size of a model's weights in its server's Hugging Face cache, or 0 if they are not there. Blocks."""
        return self._hub_cache.size_on_disk(spec) or 0

    async def run(self) -> None:
        """Periodically trim model files to the disk budget and rescan them. Cancelling stops all downloads but keeps partial files."""
        try:
            while True:
                self._update_leases()
                version, started = self._version, time.monotonic()
                found = await asyncio.to_thread(self._trim_and_scan, self._specs)
                if version == self._version:
                    self._apply_scan(found)
                await asyncio.sleep(min(60.0, max(SCAN_S, (time.monotonic() - started) / SCAN_SHARE)))
        finally:
            for task in self._fetches.values():
                task.cancel()
            await asyncio.gather(*self._fetches.values(), return_exceptions=True)
            self._threads.shutdown(wait=False)
            for lease in self._leases.values():
                lease.release()

    def _trim_and_scan(self, specs: Mapping[str, ModelSpec]) -> dict[str, ModelFiles]:
        self._store.trim()
        return self._scan(specs)

    def _keeper_of(self, spec: ModelSpec) -> ModelStore | HubCache:
        return self._store if is_built(spec) else self._hub_cache

    def _scan(self, specs: Mapping[str, ModelSpec]) -> dict[str, ModelFiles]:
        sizes = {name: self._keeper_of(spec).size_on_disk(spec) for name, spec in specs.items()}
        return {name: ModelFiles(size is not None, specs[name].size_bytes if size is None else size) for name, size in sizes.items()}

    def _apply_scan(self, found: Mapping[str, ModelFiles]) -> None:
        changed = {name: files for name, files in found.items() if files != self._files[name] and name not in self._core.tiers.fetches}
        if changed:
            for name, files in changed.items():
                if files.is_on_disk and self._core.cache.get(name) is None:
                    self._replan(name)
            self._set_files(changed)
            self._on_sizes()
            self._driver.dispatch()

    def _set_files(self, files: Mapping[str, ModelFiles]) -> None:
        self._version += 1
        self._files.update(files)
        self._core.fetches.set_files(files)

    def _handle_effect(self, effect: Effect) -> None:
        kind = type(effect)  # every request passes here, and a `match` is slower
        if kind is StartLoad or kind is StartFetch or kind is StopFetch:
            self._handle_model_effect(effect)

    def _handle_model_effect(self, effect: Effect) -> None:
        match effect:
            case StartLoad(residency):
                self._lease(residency.name)
            case StartFetch(residency):
                task = self._fetches[residency] = asyncio.create_task(self._run_fetch(residency), name=f"fetch {residency.name}")
                task.add_done_callback(lambda _: self._fetches.pop(residency))
            case StopFetch(residency) if residency in self._fetches:
                self._fetches[residency].cancel()

    def _lease(self, name: str) -> None:
        if name not in self._leases and name in self._core.catalogue:
            self._leases[name] = self._store.lease([self._core.catalogue.get(name), *self._adapters.get(name, ())])
        if name in self._leases:
            self._leases[name].try_acquire()  # or at the next update

    def _update_leases(self) -> None:
        """Hold file locks, which prevent deletion, for exactly the models that are loaded, asleep, waiting for memory or downloading."""
        cache = self._core.cache
        in_use = {residency.name for residency in (*cache.resident, *cache.waiting)} | self._core.tiers.fetches.keys()
        for name in self._leases.keys() - in_use:
            self._leases.pop(name).release()
        for name in in_use:
            self._lease(name)

    async def _run_fetch(self, residency: Residency) -> None:
        name, core = residency.name, self._core
        try:
            async with self._running:
                self._update_leases()
                spec = None
                while name in self._specs and spec != self._specs[name]:  # a reload may change the entry meanwhile
                    spec = self._specs[name]
                    await self._fetch(spec)
            size_bytes = (spec and self._keeper_of(spec).size_on_disk(spec)) or 0
            if name in self._specs:
                self._set_files({name: ModelFiles(is_on_disk=True, size_bytes=size_bytes)})
            self._replan(name)
            self._check_fits(name)
            core.fetches.fetched(residency, size_bytes, time.monotonic())
            if name not in self._specs:
                core.fetches.set_files({name: None})
            self._on_sizes()
        except RoostError as error:
            log.warning("model_fetch_failed", model=name, why=str(error))
            self._fail(residency, error)
        except Exception as error:  # a bug must not leave requests waiting forever
            log.exception("model_fetch_failed", model=name)
            self._fail(residency, ModelLoadFailed(name, f"the fetch failed: {error!r}"))
        self._driver.dispatch()

    def _fail(self, residency: Residency, error: RoostError) -> None:
        self._on_failed(residency, error.why if isinstance(error, ModelLoadFailed) else str(error))
        self._core.fetches.fetch_failed(residency, error, time.monotonic())

    def _check_fits(self, name: str) -> None:
        """Raise ModelTooLarge if the fetched files show that the model can never load here."""
        spec = self._core.catalogue.get(name)
        with suppress(NoCapacity):  # the load waits for memory
            self._core.cache.check_capacity(name, Holding(spec.memory_bytes, spec.footprint))

    async def _fetch(self, spec: ModelSpec) -> None:
        """Get the model's files onto the disk, reporting progress and learning the transfer rate. Raises ModelLoadFailed."""
        job = self._store.new_job(spec, lambda message: log.info("model_fetching", model=spec.name, status=message))
        job.peers, started, reported = self.peers, time.monotonic(), (0, 0)
        work = asyncio.get_running_loop().run_in_executor(self._threads, self._keeper_of(spec).fetch, spec, job)
        try:
            while not (await asyncio.wait({work}, timeout=PROGRESS_S))[0]:
                if job.progress != reported:
                    reported = job.progress
                    self._core.fetches.fetch_progress(spec.name, *reported, time.monotonic())
                    self._driver.dispatch()
        finally:
            job.cancelled.set()
            work.cancel()
        work.result()
        elapsed_s = time.monotonic() - started
        if job.is_representative and not (job.hub_bytes and job.peer_bytes):
            self._core.tiers.learn(job.hub_bytes or job.peer_bytes, elapsed_s, is_from_peer=bool(job.peer_bytes))
        log.info("model_fetched", model=spec.name, elapsed_s=round(elapsed_s, 3), hub_bytes=job.hub_bytes, peer_bytes=job.peer_bytes)
