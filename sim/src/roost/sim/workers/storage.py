"""Simulate where model files are kept: a size-limited disk per worker, and downloads from peers or the hub.

Fetches do not share bandwidth, and a worker that finds no finished copy on a peer downloads the model itself.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.models.tiers import NOTHING_STORED, UNMEASURED_RATES, StorageTier
from roost.cluster.sizes import MEMORY_SHARE
from roost.cluster.tracking.stored_models import replicas_in, with_sleepers_evicted
from roost.cluster.worker_state import CatalogueModel, WorkerState
from roost.sim.event_queue import EventQueue
from roost.sim.workers.machine import SleepMode
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.tiers import ModelFiles
from roost.worker.core.worker_core import WorkerCore

PROGRESS_S = 1.0  # as often as a real worker reports a fetch's progress


@dataclass(frozen=True, slots=True)
class Storage:
    """Disk and sleep settings of a simulated worker.

    With `disk_bytes`, disks start empty, models are fetched from another worker or else Hugging Face, and the least recently used files are
    removed. Without it, every model is on every disk.

    With `sleep`, evicted models on GPUs sleep. `weights` has the bytes of those that can; by default all can, and their size counts.
    `is_hidden` hides disk and sleep state from schedulers, to measure how much that knowledge helps.
    """

    disk_bytes: int | None = None
    hub_bytes_per_s: float = 100e6
    peer_bytes_per_s: float = 1.25e9  # 10 Gbit/s
    sleep: SleepMode | None = None
    weights: Mapping[str, int] | None = None
    is_hidden: bool = False

    @property
    def host_bytes(self) -> int | None:
        """The RAM that a worker takes for models by default, or None without sleep."""
        return None if self.sleep is None else round(MEMORY_SHARE * self.sleep.ram_bytes)

    def start_times(self, specs: Iterable[ModelSpec], time_scale: float) -> dict[str, float] | None:
        """Return the seconds of each model's start by the physics of sleep, or None without sleep."""
        if self.sleep is None:
            return None
        weights = self.weights or {}
        return {spec.name: time_scale * self.sleep.physics.load_s(weights.get(spec.name, spec.size_bytes)) for spec in specs}


@dataclass(slots=True)
class SimFetch:
    """A simulated model download. `done_bytes` includes the chunk in transit; `peer_bytes` is the part copied from other workers."""

    core: WorkerCore
    residency: Residency
    size_bytes: int
    started_at: float
    done_bytes: int = 0
    peer_bytes: int = 0


class SimDisk:
    """One simulated worker's disk, which keeps its files across restarts. The disk adds itself to `cluster`, the list of all disks."""

    def __init__(self, storage: Storage, catalogue: Catalogue, event_queue: EventQueue, cluster: list[SimDisk]) -> None:
        self.files: dict[str, int] = {}  # model -> bytes, least recently used first
        self.core: WorkerCore | None = None  # None while the worker is down
        self.downloads = self.copies = 0
        self.on_change: Callable[[], None] = lambda: None  # called after an event of a fetch has changed the worker's state
        self._storage = storage
        self._catalogue = catalogue
        self._event_queue = event_queue
        self._cluster = cluster
        cluster.append(self)

    def attach(self, core: WorkerCore) -> None:
        """Tell a worker that has just started which models are on its disk."""
        self.core = core
        core.fetches.set_files(
            {each.name: ModelFiles(each.name in self.files, each.size_bytes) for each in core.catalogue_models() if not each.group}
        )

    def touch(self, model: str) -> None:
        """Mark a model's files as most recently used."""
        if model in self.files:
            self.files[model] = self.files.pop(model)

    def start_fetch(self, core: WorkerCore, residency: Residency) -> None:
        """Start a simulated model download, first deleting unused models if the disk is too full.

        The download fails if that would not free enough space.
        """
        now, size_bytes = self._event_queue.now, self._catalogue.get(residency.model).size_bytes
        in_use = {each.model for each in (*core.cache.resident, *core.cache.waiting)}
        fetching_bytes = sum([self._catalogue.get(name).size_bytes for name in core.tiers.fetches])
        short_bytes = sum(self.files.values()) + fetching_bytes - (self._storage.disk_bytes or 0)
        unused = [name for name in self.files if name not in in_use]
        if short_bytes > sum([self.files[name] for name in unused]):
            core.fetches.fetch_failed(residency, ModelLoadFailed(residency.model, "the disk budget is full of files in use"), now)
            return
        for name in unused:
            if short_bytes > 0:
                short_bytes -= self.files[name]
                core.fetches.set_files({name: ModelFiles(False, self.files.pop(name))})
        self._transfer(SimFetch(core, residency, size_bytes, now))

    def _transfer(self, fetch: SimFetch) -> None:
        """Simulate downloading the next chunk of a model: from a running worker that has the model, or else from the model hub."""
        is_copy = any(disk.core is not None and fetch.residency.model in disk.files for disk in self._cluster)
        rate = self._storage.peer_bytes_per_s if is_copy else self._storage.hub_bytes_per_s
        step_bytes = min(fetch.size_bytes - fetch.done_bytes, max(1, round(rate * PROGRESS_S)))
        fetch.done_bytes += step_bytes
        fetch.peer_bytes += step_bytes if is_copy else 0
        self._event_queue.at(self._event_queue.now + step_bytes / rate, self._arrived, fetch)

    def _arrived(self, fetch: SimFetch) -> None:
        core, residency, now = fetch.core, fetch.residency, self._event_queue.now
        if core is not self.core or residency.stage is not Stage.FETCHING:
            return  # the worker crashed, or the fetch was cancelled
        if fetch.done_bytes < fetch.size_bytes:
            core.fetches.fetch_progress(residency.model, fetch.done_bytes, fetch.size_bytes, now)
            self._transfer(fetch)
        else:
            is_copy = fetch.peer_bytes == fetch.size_bytes
            self.copies += is_copy
            self.downloads += not is_copy
            if is_copy or not fetch.peer_bytes:
                core.tiers.learn(fetch.size_bytes, now - fetch.started_at, is_from_peer=is_copy)
            self.files[residency.model] = fetch.size_bytes
            core.fetches.fetched(residency, fetch.size_bytes, now)
        self.on_change()


def catalogue_without_tiers(catalogue: tuple[CatalogueModel, ...]) -> tuple[CatalogueModel, ...]:
    """Return a worker's model list with all download sizes set to 0, to simulate schedulers that ignore download time."""
    return tuple([replace(model, download_bytes=0) for model in catalogue])


def report_without_tiers(state: WorkerState) -> WorkerState:
    """Strip disk and sleep mode details from a worker's state report, to simulate schedulers that lack this information.

    A model download then appears as an ordinary load, and the memory of a model in sleep mode appears free.
    """
    return replace(
        with_sleepers_evicted(state, replicas_in(state, StorageTier.ASLEEP)),
        stored=NOTHING_STORED,
        fetch_rates=UNMEASURED_RATES,
        timings={name: replace(timing, wake_time_s=0.0, unload_time_s=0.0) for name, timing in state.timings.items()},
        catalogue=None if state.catalogue is None else catalogue_without_tiers(state.catalogue),
    )
