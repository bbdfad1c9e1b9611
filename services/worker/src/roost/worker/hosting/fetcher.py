"""Run the model downloads that the worker's state machine (`WorkerCore`) requests, and tell it which models' files are on disk."""

import asyncio
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed, NoCapacity, RoostError
from roost.cluster.memory.pools import Holding
from roost.cluster.replica import Replica
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Residency, StartFetch, StartLoad, StopFetch
from roost.worker.core.effects import Effect
from roost.worker.core.tiers import ModelFiles
from roost.worker.driver import EffectDriver
from roost.worker.hosting.model_history import ModelHistory
from roost.worker.model_files.download.hub_cache import HubCache
from roost.worker.model_files.fetch_job import PeerFiles
from roost.worker.model_files.peers.file_server import FileServer
from roost.worker.model_files.store.inventory import FileLease
from roost.worker.model_files.store.model_store import ModelStore
from roost.worker.model_files.store.paths import is_built
from roost.worker.recipes.entry_changes import EntryChanges
from roost.worker.recipes.file_facts import weight_files_of
from roost.worker.recipes.model_recipes import ModelRecipes

MAX_RUNNING: Final = 4  # further fetches wait
PROGRESS_S: Final = 0.5
SCAN_S: Final = 2.0  # between scans of the disk, where other processes add and remove files
MAX_SCAN_GAP_S: Final = 60.0
SCAN_SHARE: Final = 0.02  # the most of its time that a worker with a large catalogue spends on scans

log = get_logger()


class Fetcher:
    """Runs a worker's model downloads, and protects the files of models in use from deletion.

    `peers` copies files from other workers, or is None if that is disabled.
    """

    def __init__(  # noqa: PLR0913 - the places that files come from
        self,
        driver: EffectDriver,
        store: ModelStore,
        server: FileServer,
        recipes: ModelRecipes,
        history: ModelHistory,
        peers: PeerFiles | None,
        *,
        hub_cache: HubCache,
        changes: EntryChanges,
    ) -> None:
        self._peers = peers
        self._driver = driver
        self._core = driver.core
        self._store = store
        self._hub_cache = hub_cache
        self._server = server
        self._recipes = recipes
        self._changes = changes
        self._history = history
        self._entries: dict[str, ModelSpec] = {}
        self._specs: dict[str, ModelSpec] = {}  # those of them that may need a fetch
        self._has_dropped = False  # an entry has gone, so fewer files may be on offer or kept
        self._files: dict[str, ModelFiles] = {}
        self._version = 0  # grows with each change that makes a running scan stale
        self._leases: dict[tuple[str, str], FileLease] = {}  # by name and source
        self._fetches: dict[Residency, asyncio.Task[None]] = {}
        self._running = asyncio.Semaphore(MAX_RUNNING)
        self._threads = ThreadPoolExecutor(2 * MAX_RUNNING, "fetch")  # not the default pool, which a long download would starve
        driver.add_observer(self._handle_effect, StartLoad, StartFetch, StopFetch)
        recipes.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        """Record whether a model's files are on disk."""
        entry, before = self._recipes[name].entry if name in self._recipes else None, self._entries.pop(name, None)
        self._has_dropped |= before not in (None, entry)
        self._version += 1
        if entry is not None:
            self._entries[name] = entry
            self._server.offered |= self._store.downloads_of([entry])
            self._store.keep_named_files([entry], adds=True)
        if entry is not None and self._may_fetch(entry):
            self._specs[name] = entry
            self._hub_cache.adopt(entry)
            self._set_files(self._scan({name: entry}))
        elif self._specs.pop(name, None) is not None:
            del self._files[name]
            self._core.fetches.set_files({name: None})

    async def _drop_unnamed(self) -> None:
        if self._has_dropped:
            version, entries = self._version, list(self._entries.values())
            offered = await asyncio.to_thread(self._store.downloads_of, entries)
            if version == self._version:
                self._has_dropped, self._server.offered = False, offered
                self._store.keep_named_files(entries)

    def _may_fetch(self, entry: ModelSpec) -> bool:
        return is_built(entry) or self._hub_cache.fetches(entry)

    def lacks_files(self, entry: ModelSpec) -> bool:
        """Return whether an entry needs a download. Blocks."""
        return self._may_fetch(entry) and self._keeper_of(entry).size_on_disk(entry) is None

    async def prefetch(self, entry: ModelSpec) -> None:
        """Download the files of the entry that a model in memory is to change to. Raises ModelLoadFailed."""
        try:
            self._lease_files(entry)
            async with self._running:
                await self._fetch(entry)
        except RoostError:
            raise
        except Exception as error:  # a bug must not end the worker
            log.exception("model_fetch_failed", model=entry.name)
            raise ModelLoadFailed(entry.name, f"the fetch failed: {error!r}") from error

    def cached_bytes(self, spec: ModelSpec) -> int:
        """Return the size of a model's weights in its server's Hugging Face cache, or 0 if they are not there. Blocks."""
        return self._hub_cache.size_on_disk(spec) or 0

    def weight_files(self, spec: ModelSpec) -> list[Path]:
        """Return the files that a model's server reads its weights from, as far as they are known. Blocks."""
        with suppress(RoostError):  # the model that it is quantized from has just been removed
            return self._hub_cache.files_on_disk(spec) or list(weight_files_of(spec, self._store))
        return []

    async def run(self) -> None:
        """Periodically trim model files to the disk budget and rescan them. Cancelling stops all downloads but keeps partial files."""
        scan_at = 0.0
        try:
            while True:
                self._update_leases()  # also between rare scans, because the removal of a model waits for its lease
                if time.monotonic() >= scan_at:
                    scan_at = await self._rescan()
                await asyncio.sleep(SCAN_S)
        finally:
            for task in self._fetches.values():
                task.cancel()
            await asyncio.gather(*self._fetches.values(), return_exceptions=True)
            self._threads.shutdown(wait=False)
            for lease in self._leases.values():
                lease.release()

    async def _rescan(self) -> float:
        """Trim and scan the disk, and return when to do so again."""
        await self._drop_unnamed()
        version, started = self._version, time.monotonic()
        found = await asyncio.to_thread(self._trim_and_scan, dict(self._specs))
        if version == self._version:
            self._apply_scan(found)
        now = time.monotonic()
        return now + min(MAX_SCAN_GAP_S, (now - started) / SCAN_SHARE)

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
                if files.is_on_disk and not self._core.cache.replicas(name):
                    self._recipes.read_files(name)
            self._set_files(changed)
            self._driver.catalogue_changed()

    def _set_files(self, files: Mapping[str, ModelFiles]) -> None:
        self._version += 1
        self._files.update(files)
        self._core.fetches.set_files(files)

    def _handle_effect(self, effect: Effect) -> None:
        match effect:
            case StartLoad(residency):
                self._lease(residency.model)
            case StartFetch(residency):
                task = self._fetches[residency] = asyncio.create_task(self._run_fetch(residency), name=f"fetch {residency.model}")
                task.add_done_callback(lambda _: self._fetches.pop(residency))
            case StopFetch(residency) if residency in self._fetches:
                self._fetches[residency].cancel()

    def _lease(self, name: str) -> None:
        if name in self._entries:
            self._lease_files(self._entries[name])

    def _lease_files(self, entry: ModelSpec) -> None:
        if (key := (entry.name, entry.source)) not in self._leases:
            adapters = self._core.catalogue.adapters_of(entry.name) if entry.has_adapters else []  # they are in use while their base is
            self._leases[key] = self._store.lease([entry, *adapters])
            self._leases[key].add(self._hub_cache.records_of(entry))
        self._leases[key].try_acquire()  # or at the next update

    def _update_leases(self) -> None:
        """Hold file locks, which prevent deletion, for exactly the models that are loaded, asleep, waiting for memory or downloading."""
        cache = self._core.cache
        in_use = {residency.model for residency in (*cache.resident, *cache.waiting)} | self._core.tiers.fetches.keys()
        for key in [key for key in self._leases if key[0] not in in_use or self._has_left(*key)]:
            self._leases.pop(key).release()
        for name in in_use:
            self._lease(name)

    def _has_left(self, name: str, source: str) -> bool:
        """Return whether a model has changed to another source, so that no replica, download or failed change needs this one."""
        entry, recipes = self._entries.get(name), self._recipes
        if entry is None or entry.source == source or name in self._changes.pending or name in self._core.tiers.fetches:
            return False
        return all(recipes.running[replica].entry.source != source for replica in recipes.running_replicas(name))

    async def _run_fetch(self, residency: Residency) -> None:
        name, core = residency.model, self._core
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
            self._recipes.read_files(name)
            self._check_fits(name)
            core.fetches.fetched(residency, size_bytes, time.monotonic())
            if name not in self._specs:
                core.fetches.set_files({name: None})
            core.catalogue_changed()
        except RoostError as error:
            log.warning("model_fetch_failed", model=name, why=str(error))
            self._fail(residency, error)
        except Exception as error:  # a bug must not leave requests waiting forever
            log.exception("model_fetch_failed", model=name)
            self._fail(residency, ModelLoadFailed(name, f"the fetch failed: {error!r}"))
        self._driver.dispatch()

    def _fail(self, residency: Residency, error: RoostError) -> None:
        self._history.download_failed(residency, error.why if isinstance(error, ModelLoadFailed) else str(error))
        self._core.fetches.fetch_failed(residency, error, time.monotonic())

    def _check_fits(self, name: str) -> None:
        """Raise ModelTooLarge if the fetched files show that the model can never load here."""
        spec = self._core.catalogue.get(name)
        with suppress(NoCapacity):  # the load waits for memory
            self._core.cache.check_capacity(Replica(name), Holding(spec.memory_bytes, spec.footprint))

    async def _fetch(self, spec: ModelSpec) -> None:
        """Get the model's files onto the disk, reporting progress and learning the transfer rate. Raises ModelLoadFailed."""
        job = self._store.new_job(spec, lambda message: log.info("model_fetching", model=spec.name, status=message))
        job.peers, started, reported = self._peers, time.monotonic(), (0, 0)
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
