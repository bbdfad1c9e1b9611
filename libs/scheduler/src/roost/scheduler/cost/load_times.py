"""Estimate how long a worker needs to load, wake or unload a model.

The load time depends on the storage tier of the model's weights: a sleeping model wakes, a model on disk loads, and any other is first
fetched from a peer or the hub. A fetch needs no memory, so it overlaps the wait for memory.
"""

import math
from collections.abc import Callable, Iterable, Mapping

from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.model_spec import GGUF_ENGINES, is_external
from roost.cluster.models.tiers import EXTERNAL, WAKE_BYTES_PER_S, StorageTier
from roost.cluster.replica import model_of
from roost.cluster.tracking.stored_models import has_adapter_loaded, tier_on
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelTiming, WorkerState
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.tuning.values import Tuning

_DISK = StorageTier.DISK  # cached: enum member lookup is slow
_NO_TIMING = ModelTiming()
_NO_ENGINES = frozenset[str]()


class LoadEstimates:
    """Estimates load times from what workers have measured, or else from a model's entry.

    `ready_on(model)` returns the model's loaded replicas. If there are any, other workers can copy its files from there.
    `size_bytes` returns the memory that a model would use on a worker.
    """

    def __init__(
        self,
        view: ClusterView,
        ready_on: Callable[[str], Mapping[str, Candidate]],
        size_bytes: Callable[[Candidate, str], int],
        tuning: Tuning,
    ) -> None:
        self._view = view
        self._ready_on = ready_on
        self._size_bytes = size_bytes
        self._tuning = tuning
        self.by_model: dict[str, float] = {}  # the latest measurement on any worker; read-only
        self._mean_load_s = 0.0  # over all measured models; 0.0 before the first measurement

    def record(self, model: str, load_s: float) -> None:
        """Take a worker's measurement of a model's load from disk."""
        if model in self.by_model or len(self.by_model) < MAX_MODELS:
            self.by_model[model] = load_s
            self._update_mean()

    def restore(self, measured: Iterable[tuple[str, float]]) -> None:
        """Replace the measurements with those of a snapshot."""
        self.by_model = dict(measured)
        self._update_mean()

    def _update_mean(self) -> None:
        self._mean_load_s = math.fsum(self.by_model.values()) / max(1, len(self.by_model))

    def duration_s(self, loads: float, at_least_s: float) -> float:
        """Return `loads` times the mean measured load time, or `at_least_s` if that is longer."""
        return max(at_least_s, loads * self._mean_load_s)

    def is_load_measured(self, model: str) -> bool:
        """Return whether any worker has measured the model's load time."""
        return model in self.by_model

    def is_load_confirmed(self, candidate: Candidate, model: str) -> bool:
        """Return whether several loads agree on their time: this worker's, or another's if it has had none.

        A first start may be many times slower than the next.
        """
        timings = [candidate.state.timings.get(model, _NO_TIMING)]
        if not timings[0].load_time_s:
            timings = [entry.state.timings.get(model, _NO_TIMING) for entry in self._view.entries.values()]
        return any(each.load_time_s > 0 and not each.is_load_doubtful for each in timings)

    def tier(self, candidate: Candidate, model: str) -> StorageTier:
        """Return where the worker would get the model's weights from, such as its memory, its disk, another worker or the hub."""
        known, state = catalogue_entry(self._view, candidate, model), candidate.state
        if known is None or not known.download_bytes:
            return tier_on(state, model, known, is_on_peer=False) if model in state.stored or model in state.models else _DISK
        return tier_on(state, model, known, is_on_peer=self._view.storage.has_files(model) or bool(self._ready_on(model)))

    def tier_name(self, candidate: Candidate, model: str) -> str:
        """Return a label (such as "disk") for where the worker would get the model's weights from, for `roost explain`."""
        known = self._view.model(model)
        if known is not None and is_external(known) and model not in candidate.ready:
            return EXTERNAL
        return self.tier(candidate, model).value

    def full_load_s(self, candidate: Candidate, model: str) -> float:
        """Return the seconds that the worker needs to load the model, with any download. If already loaded, assume a load from disk."""
        tier = _DISK if model in candidate.ready else self.tier(candidate, model)
        if tier is _DISK:
            return self.disk_load_s(candidate, model)
        if tier is StorageTier.ASLEEP:
            return self._wake_s(candidate, model)
        return self.fetch_s(candidate, model, tier) + self.disk_load_s(candidate, model)

    def replica_load_s(self, candidate: Candidate, model: str) -> float:
        """Return the seconds needed to add a replica of the model, by loading it from disk or, if faster, waking it from sleep mode."""
        load_s, sleeping_on = self.disk_load_s(candidate, model), self._view.storage.asleep.of(model)
        if not sleeping_on:
            return load_s
        wake_s = _reported_wake_s(self._view.entries[sleeping_on[0]].state, model)
        return min(load_s, wake_s or self._size_bytes(candidate, model) / WAKE_BYTES_PER_S)

    def sleeping_engines(self, candidate: Candidate) -> frozenset[str]:
        """Return the engines of the worker's servers that sleep or have woken."""
        worker = candidate.host
        if not (worker.state.pools or worker.sleepers):  # only a server on GPUs sleeps
            return _NO_ENGINES
        if worker.sleeping_engines is None:
            woken = [model_of(name) for name, timing in worker.state.timings.items() if timing.wake_time_s]
            entries = [catalogue_entry(self._view, worker, name) for name in (*woken, *[each.model for each in worker.sleepers])]
            return worker.cache_sleeping_engines(frozenset([each.engine for each in entries if each is not None]))
        return worker.sleeping_engines

    def sleeps(self, candidate: Candidate, model: str) -> bool:
        """Return whether a model is expected to sleep when the worker evicts it. Until then, its engine's others tell."""
        if not (engines := self.sleeping_engines(candidate)):
            return False
        worker = candidate.host
        timing = worker.state.timings.get(model, _NO_TIMING)
        may_be_waking = model in worker.loading
        if timing.wake_time_s or (timing.unload_time_s and not may_be_waking):
            return timing.wake_time_s > 0 or self.tier(worker, model) is StorageTier.ASLEEP
        return (known := catalogue_entry(self._view, worker, model)) is not None and known.engine in engines

    def return_s(self, candidate: Candidate, model: str) -> float:
        """Return the seconds that a model needs to come back after an eviction: a sleep and a wake, or else a load."""
        load_s = self.disk_load_s(candidate, model)
        if not self.sleeps(candidate, model):
            return load_s
        return min(load_s, self.unload_s(candidate.host, model) + self._wake_s(candidate.host, model))

    def needs_memory_soon(self, candidate: Candidate, model: str) -> bool:
        """Return whether to set memory aside now for a model that the worker is downloading or loading.

        A download needs no memory until it is nearly done, meaning that the time left is at most the model's load time from disk.
        """
        if model not in candidate.fetching:
            return True
        return self.fetch_s(candidate, model, StorageTier.FETCHING) <= self.disk_load_s(candidate, model)

    def unload_s(self, candidate: Candidate, model: str) -> float:
        """Return how long the model takes to release its memory on the worker once it is evicted; 0.0 if never measured."""
        return candidate.state.timings.get(model, _NO_TIMING).unload_time_s

    def adapter_load_s(self, candidate: Candidate, adapter: str) -> float:
        """Return the time to load a LoRA adapter into its base model on the worker; 0.0 if the adapter is loaded."""
        state = candidate.host.state  # a worker does not report which of its replicas have the adapter
        if has_adapter_loaded(state, adapter):
            return 0.0
        known, timing = catalogue_entry(self._view, candidate, adapter), state.timings.get(adapter, _NO_TIMING)
        if known is not None and known.is_variant:
            return 0.0
        return timing.load_time_s or (0.0 if known is None else known.load_time_s) or self._tuning.default_adapter_load_s

    def _wake_s(self, candidate: Candidate, model: str) -> float:
        """Return the seconds to wake a model from sleep mode: as this worker reports, else estimated from the model's size."""
        return _reported_wake_s(candidate.state, model) or self._size_bytes(candidate, model) / WAKE_BYTES_PER_S

    def fetch_s(self, candidate: Candidate, model: str, tier: StorageTier | None) -> float:
        """Estimate the seconds that the worker needs to download the model's files from another worker or the model hub."""
        known = catalogue_entry(self._view, candidate, model)
        if known is None or tier not in (StorageTier.FETCHING, StorageTier.PEER, StorageTier.HUB):
            return 0.0
        storage, stored = self._view.storage, candidate.state.stored.get(model)
        left_bytes = known.download_bytes if known.download_bytes > 1 else known.size_bytes
        if stored is not None:
            left_bytes = max(0, (stored.size_bytes or left_bytes) - stored.done_bytes)
        is_copy = tier is StorageTier.PEER or (tier is StorageTier.FETCHING and storage.has_files(model))
        return left_bytes / max(1.0, storage.bytes_per_s(candidate.state.fetch_rates, is_copy=is_copy))

    def disk_load_s(self, candidate: Candidate, model: str) -> float:
        """Return the model's load time from disk: as measured on this worker, else on any, else as configured or estimated by size."""
        timing = candidate.state.timings.get(model)
        if timing is not None and timing.load_time_s:
            return timing.load_time_s
        measured_s = self.by_model.get(model)
        return _default_load_s(catalogue_entry(self._view, candidate, model), self._tuning) if measured_s is None else measured_s


def _reported_wake_s(state: WorkerState, model: str) -> float:
    """Return the wake time that the worker expects from where the weights are now, else its mean of past wakes, else 0.0."""
    stored = state.stored.get(model)
    if stored is not None and stored.sleeper.wake_s:
        return stored.sleeper.wake_s
    return state.timings.get(model, _NO_TIMING).wake_time_s


def catalogue_entry(view: ClusterView, candidate: Candidate, model: str) -> CatalogueModel | None:
    """Return the model's settings from the worker's list of loadable models, else from the cluster-wide list."""
    catalogue = candidate.entry.catalogue
    return (None if catalogue is None else catalogue.models.get(model)) or view.model(model)


def _default_load_s(known: CatalogueModel | None, tuning: Tuning) -> float:
    """Return a model's configured load time, or estimate it from the size. A model on an external server (size 0) needs no load."""
    if known is None or (known.size_bytes == 0 and not known.engine):
        return tuning.default_load_s
    if known.load_time_s:
        return known.load_time_s
    if known.engine in GGUF_ENGINES:
        return tuning.llamacpp_start_s + known.size_bytes / tuning.llamacpp_load_bytes_per_s
    return known.size_bytes / tuning.default_load_bytes_per_s
