"""Work out from worker reports where each model's weights are: loaded, in sleep mode, on disk, or still to be downloaded."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from roost.cluster.memory.pools import FreeMemory, Holding
from roost.cluster.models.replicas import find_replica
from roost.cluster.models.tiers import (
    HUB_BYTES_PER_S,
    NOTHING_STORED,
    PEER_BYTES_PER_S,
    UNMEASURED_RATES,
    FetchRates,
    StorageTier,
    StoredModel,
)
from roost.cluster.replica import ModelOrReplica, Replica, as_replica
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import CatalogueModel, Liveness, WorkerState

_LIVE: Final = Liveness.LIVE  # cached: enum member lookup is slow


class WorkersByModel:
    """Maps each model to the workers that hold it in one storage tier, such as disk. Lists are unordered, so that a change takes O(1)."""

    def __init__(self) -> None:
        self._workers: dict[ModelOrReplica, list[str]] = {}
        self._positions: dict[tuple[ModelOrReplica, str], int] = {}

    def of(self, model: str) -> Sequence[str]:
        return self._workers.get(model, ())

    def models(self) -> Sequence[str]:
        return [model for model in self._workers if isinstance(model, str)]

    def add(self, model: ModelOrReplica, node_id: str) -> None:
        workers = self._workers.setdefault(model, [])
        self._positions[model, node_id] = len(workers)
        workers.append(node_id)

    def remove(self, model: ModelOrReplica, node_id: str) -> None:
        workers, position = self._workers[model], self._positions.pop((model, node_id))
        last = workers.pop()
        if last != node_id:
            workers[position], self._positions[model, last] = last, position
        if not workers:
            del self._workers[model]


class StorageIndex:
    """Indexes the live workers (draining ones too) by the models that they have in sleep mode, on disk or as a loaded LoRA adapter.

    The index also keeps the download and copy speeds that workers have measured.
    """

    def __init__(self) -> None:
        self.asleep = WorkersByModel()
        self.on_disk = WorkersByModel()
        self.loaded_adapters = WorkersByModel()
        self._by_tier = {
            StorageTier.ASLEEP: self.asleep,
            StorageTier.GOING_TO_SLEEP: self.asleep,
            StorageTier.DISK: self.on_disk,
            StorageTier.READY: self.loaded_adapters,
        }
        self._rates: dict[str, FetchRates] = {}  # only of workers that have measured one
        self._mean_rates: FetchRates | None = None  # computed lazily

    def bytes_per_s(self, own: FetchRates, *, is_copy: bool) -> float:
        """Return a worker's speed of fetching model files, from a peer if `is_copy`, else from the hub.

        Uses the worker's measurement (`own`), else the mean of other workers, else a default.
        """
        mean = self._mean_rates
        if mean is None:
            mean = self._mean_rates = FetchRates(
                _measured_mean([each.hub_bytes_per_s for each in self._rates.values()], HUB_BYTES_PER_S),
                _measured_mean([each.peer_bytes_per_s for each in self._rates.values()], PEER_BYTES_PER_S),
            )
        if is_copy:
            return mean.peer_bytes_per_s if own.peer_bytes_per_s == PEER_BYTES_PER_S else own.peer_bytes_per_s
        return mean.hub_bytes_per_s if own.hub_bytes_per_s == HUB_BYTES_PER_S else own.hub_bytes_per_s

    def has_files(self, model: str) -> bool:
        """Return whether a live worker reports files of the model, which other workers can then copy."""
        return bool(self.on_disk.of(model) or self.asleep.of(model))

    def entry_changed(self, before: WorkerEntry | None, after: WorkerEntry | None) -> None:
        """Update the index after a worker's record changed. `before` is None for a new worker, and `after` is None for a removed one."""
        old, new, entry = _stored_if_live(before), _stored_if_live(after), after or before
        if entry is None:
            return
        self._set_rates(entry.node_id, UNMEASURED_RATES if after is None else after.state.fetch_rates)
        if old is new:
            return
        for model, stored in old.items():
            if stored.tier in self._by_tier and not _is_in(new, model, stored.tier):
                self._by_tier[stored.tier].remove(model, entry.node_id)
        for model, stored in new.items():
            if stored.tier in self._by_tier and not _is_in(old, model, stored.tier):
                self._by_tier[stored.tier].add(model, entry.node_id)

    def _set_rates(self, node_id: str, rates: FetchRates) -> None:
        if rates == self._rates.get(node_id, UNMEASURED_RATES):
            return
        self._mean_rates = None
        if rates == UNMEASURED_RATES:
            del self._rates[node_id]
        else:
            self._rates[node_id] = rates


def _measured_mean(rates: list[float], default: float) -> float:
    """Return the mean of the workers' download speeds, skipping any equal to `default`, which means not measured yet."""
    measured = [rate for rate in rates if rate != default]
    return math.fsum([rate / len(measured) for rate in measured]) if measured else default


def _stored_if_live(entry: WorkerEntry | None) -> Mapping[ModelOrReplica, StoredModel]:
    return entry.state.stored if entry is not None and entry.liveness is _LIVE else NOTHING_STORED


def _is_in(stored: Mapping[ModelOrReplica, StoredModel], model: ModelOrReplica, tier: StorageTier) -> bool:
    found = stored.get(model)
    return found is not None and found.tier is tier


def replicas_in(state: WorkerState, tier: StorageTier) -> tuple[Replica, ...]:
    """Return the replicas that a worker reports in a storage tier, such as in sleep mode. A download counts as the model's first."""
    return tuple([as_replica(name) for name, stored in state.stored.items() if stored.tier is tier])


def has_adapter_loaded(state: WorkerState, adapter: str) -> bool:
    """Return whether the worker reports the LoRA adapter as loaded into its base model."""
    return _is_in(state.stored, adapter, StorageTier.READY)


def tier_on(state: WorkerState, model: str, known: CatalogueModel | None, *, is_on_peer: bool) -> StorageTier:
    """Return the nearest place from which a worker can get a model's weights, such as its memory, its disk, a peer or the hub.

    `known` is the model's catalogue entry, and `is_on_peer` says whether another live worker has the model's files.
    """
    status, stored = state.models.get(model), state.stored.get(model)
    if status is not None and status.is_ready:
        return StorageTier.READY
    if stored is not None:
        return StorageTier.ASLEEP if stored.tier is StorageTier.GOING_TO_SLEEP else stored.tier
    if status is not None or known is None or not known.download_bytes:
        return StorageTier.DISK
    return StorageTier.PEER if is_on_peer else StorageTier.HUB


def with_sleepers_evicted(state: WorkerState, sleepers: Sequence[Replica]) -> WorkerState:
    """Return a copy of a worker's report that counts the memory of models in sleep mode as free, since any load may evict them."""
    freed = FreeMemory(0, 0, [0] * max(0, len(state.pools) - 1))
    for replica in sleepers:
        stored, status = state.stored[replica.key], find_replica(state.models, replica)
        footprint = stored.footprint
        is_waking = status is not None and status.size_bytes > 0
        if not is_waking and (footprint is None or all(0 <= card < len(freed.cards) for card in footprint.cards)):
            freed.give(Holding(stored.size_bytes, footprint))
    listed_bytes = sum([status.size_bytes for status in state.models.values()])
    by_pool = zip(state.pools, [freed.host, *freed.cards], strict=False)
    return replace(
        state,
        memory_used_bytes=max(listed_bytes, state.memory_used_bytes - freed.total),
        pools=tuple([pool._replace(used_bytes=max(0, pool.used_bytes - freed_bytes)) for pool, freed_bytes in by_pool]),
    )
