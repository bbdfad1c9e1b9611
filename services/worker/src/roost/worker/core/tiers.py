"""Track which models have their files on this worker's disk, and the downloads (fetches) of those that do not.

A download uses none of the memory budget and evicts no model. It continues even if all requests that wait for it leave, so that a client's
timeout does not waste it; the model is then stored but not loaded.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType

from roost.cluster.errors import NoCapacity
from roost.cluster.models.tiers import NOTHING_STORED, UNMEASURED_RATES, FetchRates, StorageTier, StoredModel
from roost.cluster.replica import ModelOrReplica, Replica
from roost.cluster.worker_state import CacheResult, CatalogueModel
from roost.worker.core.cache.model_cache import Acquired
from roost.worker.core.cache.residency import Lease, Residency, Stage, StartFetch

MAX_FETCHES = 64  # queued or running; the driver runs a few at a time
RATE_WEIGHT = 0.5  # of a new measurement, since fetches are rare
MIN_RATED_BYTES = 1_000_000  # a smaller fetch measures only latency


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """The files of a model that is downloaded or built: whether they are ready on this worker's disk, and their size (0: unknown)."""

    is_on_disk: bool
    size_bytes: int = 0


@dataclass(slots=True)
class Fetch:
    """One model download in progress, and the requests that wait for it. `eta_s` is the time left as of `updated_at`."""

    residency: Residency
    total_bytes: int
    updated_at: float
    eta_s: float
    done_bytes: int = 0

    def left_s(self, now: float) -> float:
        return max(0.0, self.eta_s - (now - self.updated_at))


class Tiers:
    """Tracks which models are on this worker's disk and which are downloading.

    Models are registered with `set_files`. Any other model is assumed to need no download.
    """

    def __init__(self) -> None:
        self.rates = UNMEASURED_RATES
        self.fetches: dict[str, Fetch] = {}
        self.missing: set[str] = set()  # the models that are not on disk
        self._files: dict[str, ModelFiles] = {}
        self._last_marked: dict[str, tuple[CatalogueModel, CatalogueModel]] = {}  # an entry without and with its download size
        self._in_memory: dict[ModelOrReplica, StoredModel] = {}  # sleeping models and loaded adapters
        self._stored: Mapping[ModelOrReplica, StoredModel] | None = NOTHING_STORED
        self._is_measured = [False, False]

    def set_files(self, files: Mapping[str, ModelFiles | None]) -> bool:
        """Record, by model name, whether each model's files are on disk. A None value removes the model. Return True on any change."""
        changed = {name: state for name, state in files.items() if state != self._files.get(name)}
        for name, state in changed.items():
            self._files.pop(name, None)
            self._last_marked.pop(name, None)
            self.missing.discard(name)
            if state is not None:
                self._files[name] = state
                self.missing.update(() if state.is_on_disk else (name,))
            self._stored = None
        return bool(changed)

    def set_in_memory(self, name: ModelOrReplica, stored: StoredModel | None) -> None:
        """Record the memory held by a model in sleep mode or by a loaded LoRA adapter, for reports to schedulers. None clears the entry."""
        if stored != self._in_memory.get(name):
            self._in_memory.pop(name, None)
            self._in_memory.update({} if stored is None else {name: stored})
            self._stored = None

    def join(self, name: str, now: float) -> Acquired:
        """Make a request wait for the download of model `name`, and start that download unless it is running. Raises NoCapacity."""
        fetch = self.fetches.get(name)
        is_new = fetch is None
        if fetch is None:
            if len(self.fetches) >= MAX_FETCHES:
                raise NoCapacity(f"{MAX_FETCHES} models are already being fetched", 5.0)
            size_bytes = self._files[name].size_bytes
            residency = Residency(key=0, replica=Replica(name), size_bytes=0, stage=Stage.FETCHING, load_started_at=now)
            fetch = self.fetches[name] = Fetch(residency, size_bytes, now, size_bytes / self.rates.hub_bytes_per_s)
            self._stored = None
        lease = Lease(fetch.residency)
        fetch.residency.leases.add(lease)
        return Acquired(lease, CacheResult.COLD_START, (StartFetch(fetch.residency),)) if is_new else Acquired(lease, CacheResult.JOIN, ())

    def progress(self, name: str, done_bytes: int, total_bytes: int, now: float) -> None:
        """Record how many bytes of a model's download have arrived, and estimate the time left from the rate since the last call."""
        if (fetch := self.fetches.get(name)) is not None:
            elapsed_s, gained = now - fetch.updated_at, done_bytes - fetch.done_bytes
            rate = gained / elapsed_s if gained > 0 and elapsed_s > 0 and fetch.done_bytes else self.rates.hub_bytes_per_s
            fetch.done_bytes, fetch.total_bytes, fetch.updated_at = done_bytes, total_bytes or fetch.total_bytes, now
            fetch.eta_s = max(0, fetch.total_bytes - done_bytes) / rate
            self._stored = None

    def end(self, residency: Residency) -> bool:
        """Stop tracking a model's download. Return False if the download was already cancelled."""
        fetch = self.fetches.get(residency.model)
        if fetch is None or fetch.residency is not residency:
            return False
        del self.fetches[residency.model]
        residency.stage, self._stored = Stage.GONE, None
        return True

    @property
    def measured_hub_rate(self) -> float:
        """The download speed from the hub in bytes per second, or 0.0 before the first download."""
        return self.rates.hub_bytes_per_s if self._is_measured[0] else 0.0

    def learn(self, size_bytes: int, elapsed_s: float, *, is_from_peer: bool) -> None:
        """Update the average download speed with a finished download. Other workers and the model hub have separate averages."""
        if size_bytes >= MIN_RATED_BYTES and elapsed_s > 0:
            rates, at = [self.rates.hub_bytes_per_s, self.rates.peer_bytes_per_s], int(is_from_peer)
            rates[at] += (RATE_WEIGHT if self._is_measured[at] else 1.0) * (size_bytes / elapsed_s - rates[at])
            self.rates, self._is_measured[at] = FetchRates(rates[0], rates[1]), True

    @property
    def stored(self) -> Mapping[ModelOrReplica, StoredModel]:
        """The storage state of each model, for reports to schedulers: downloading, on disk, or in sleep mode.

        Loaded LoRA adapters are listed too. The mapping is cached.
        """
        if self._stored is None:
            stored: dict[ModelOrReplica, StoredModel] = {
                name: StoredModel(StorageTier.DISK, files.size_bytes) for name, files in self._files.items() if files.is_on_disk
            }
            stored.update(
                {name: StoredModel(StorageTier.FETCHING, each.total_bytes, each.done_bytes) for name, each in self.fetches.items()}
            )
            stored.update(self._in_memory)
            self._stored = MappingProxyType(stored) if stored else NOTHING_STORED
        return self._stored

    def with_download_sizes(self, entries: Iterable[CatalogueModel]) -> Iterator[CatalogueModel]:
        """Yield `entries` with `download_bytes` set on each model whose files have to be downloaded or built."""
        for entry in entries:
            if (files := self._files.get(entry.name)) is None:
                yield entry
                continue
            unmarked, marked = self._last_marked.get(entry.name, (None, entry))
            if unmarked is not entry:
                marked = replace(entry, download_bytes=max(1, files.size_bytes))
                self._last_marked[entry.name] = entry, marked
            yield marked
