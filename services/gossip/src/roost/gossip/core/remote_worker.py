"""Rebuild a remote worker's state from the key-value records that its sidecar gossips. Only changed keys are decoded."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final, cast

from roost.cluster.conversations import NO_CONVERSATIONS, HeldConversation
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pool_checks import MAX_POOLS, check_pools
from roost.cluster.memory.pools import Footprint, FreeMemory, Holding, MemoryPool
from roost.cluster.models.replicas import all_replicas, by_model, find_replica
from roost.cluster.models.tiers import NOTHING_STORED, UNMEASURED_RATES, FetchRates, StorageTier, StoredModel
from roost.cluster.names import check_model_name
from roost.cluster.replica import ModelOrReplica, Replica, as_replica, from_wire_name
from roost.cluster.report_fields import GOSSIPED, state_copier
from roost.cluster.values import value
from roost.cluster.worker_state import (
    MAX_FAILING,
    MIN_READY_IN_S,
    NOTHING_FAILS,
    CatalogueModel,
    Liveness,
    ModelFailure,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.gossip.core.records import (
    CATALOGUE,
    CONVERSATION,
    COUNTERS,
    DEMAND,
    FAILING,
    MAX_PUBLISHED_DEMAND,
    MODEL,
    POOL,
    RATES,
    REPLICA,
    STORED,
    TIMING,
    WORKER,
    CountersRecord,
    DemandRecord,
    Record,
    WorkerRecord,
)
from roost.gossip.protocol.state.hot_state import Load
from roost.scheduler.cost.demand import Rates

ReadRecord = Callable[[str, bytes], Record | None]
"""Decodes a record from its key and bytes, or returns None for an unknown key. Raises InvalidField."""

_KINDS: Final[dict[str, type]] = {
    WORKER: WorkerRecord,
    COUNTERS: CountersRecord,
    MODEL: ModelStatus,
    REPLICA: ModelStatus,
    TIMING: ModelTiming,
    CATALOGUE: CatalogueModel,
    FAILING: ModelFailure,
    DEMAND: DemandRecord,
    POOL: MemoryPool,
    STORED: StoredModel,
    RATES: FetchRates,
    CONVERSATION: HeldConversation,
}
_with_load: Final = state_copier("models", "queue_depth", "busy_slots", "gpu_utilization", "is_draining", "timestamp", "catalogue")


@value
class RemoteReport:
    """What another sidecar has gossiped: its worker's slow-changing state and liveness, and the request rate per model that it sees."""

    state: WorkerState
    liveness: Liveness
    demand: Rates = ()

    def with_load(self, load: Load, *, timestamp: float, loading_for_s: Mapping[Replica, float], has_catalogue: bool = True) -> WorkerState:
        """Return the remote worker's full state, by adding its latest queue depth, busy slots and GPU utilization (`load`).

        `loading_for_s` says how long each loading replica has been seen loading. With `has_catalogue=False`, the result omits the list of
        available models, which the scheduler already has.
        """
        state = self.state
        # requests queued despite a free slot must be waiting for a model load, or for a model at its own limit
        models, blocked = state.models, load.queue_depth if load.busy_slots < state.slots else 0
        if any(each.replicas for each in models.values()):
            models = _with_replicas_now(models, load, loading_for_s)
        elif loading_for_s:
            queued = blocked // len(loading_for_s)
            models = {**models, **{each.model: _advanced(models[each.model], seconds, queued) for each, seconds in loading_for_s.items()}}
        elif blocked:
            models = _with_full_models(models, load.busy_slots, blocked)
        catalogue = state.catalogue if has_catalogue else None
        return _with_load(state, models, load.queue_depth, load.busy_slots, load.gpu_utilization, load.is_draining, timestamp, catalogue)


def _with_replicas_now(models: Mapping[str, ModelStatus], load: Load, loading_for_s: Mapping[Replica, float]) -> Mapping[str, ModelStatus]:
    """Bring the models of a worker with further replicas up to date. Those have their own counts, which the newer total bounds."""
    current = {each.replica: each for each in all_replicas(models)}
    for replica, seconds in loading_for_s.items():
        current[replica] = _advanced(current[replica], seconds, 0)
    counted = {each.replica: each.in_flight for status in models.values() for each in status.replicas}
    share = min(1.0, (load.busy_slots + load.queue_depth) / max(1, sum(counted.values())))
    for replica, count in counted.items():
        status, requests = current[replica], math.ceil(share * count)
        running = min(requests, status.max_parallel or requests) if status.is_ready else 0
        current[replica] = replace(status, in_flight=running, queued=requests - running)
    return by_model(current.values())


def _advanced(status: ModelStatus, loading_for_s: float, queued: int) -> ModelStatus:
    """Estimate the progress of a remote worker's load since it was gossiped. Its time left drops, unless it is overdue."""
    ready_in_s = status.ready_in_s if status.overdue_s else max(MIN_READY_IN_S, status.ready_in_s - loading_for_s)
    return replace(status, queued=queued, ready_in_s=ready_in_s)


def _with_full_models(models: Mapping[str, ModelStatus], running: int, waiting: int) -> Mapping[str, ModelStatus]:
    """Divide a remote worker's `waiting` requests among the models in use whose limit its `running` requests may have reached."""
    full = [each for each in models.values() if each.in_flight and 0 < each.max_parallel <= running]
    if not full:
        return models
    return {**models, **{each.name: replace(each, in_flight=each.max_parallel, queued=waiting // len(full)) for each in full}}


def _with_known_gpus(status: ModelStatus, pool_count: int) -> ModelStatus:
    """Return a remote worker's replica, omitting its per-GPU memory use until its GPUs' details arrive by gossip."""
    is_unplaced = status.footprint is not None and _lacks_pool(status.footprint, pool_count)
    return replace(status, footprint=None) if is_unplaced else status


def _stored_with_known_gpus(stored: Mapping[ModelOrReplica, StoredModel], pool_count: int) -> Mapping[ModelOrReplica, StoredModel]:
    """Return a remote worker's stored models, omitting a model's per-GPU memory use until its GPUs' details arrive by gossip."""
    unplaced = {
        name: model._replace(footprint=None)
        for name, model in stored.items()
        if model.footprint is not None and _lacks_pool(model.footprint, pool_count)
    }
    return {**stored, **unplaced} if unplaced else stored or NOTHING_STORED


def _lacks_pool(footprint: Footprint, pool_count: int) -> bool:
    return max(footprint.cards, default=-1) + 1 >= pool_count


def _with_used_bytes(pools: tuple[MemoryPool, ...], in_memory: Sequence[ModelStatus | StoredModel]) -> tuple[MemoryPool, ...]:
    """Compute a remote worker's used RAM and GPU memory by summing its models' sizes, because the totals are not gossiped."""
    host, *gpus = pools
    taken = FreeMemory(0, 0, [0] * len(gpus))  # counts used bytes instead of free ones
    for model in in_memory:
        taken.give(Holding(model.size_bytes, model.footprint))
    return (
        host._replace(used_bytes=taken.host),
        *[gpu._replace(used_bytes=used, capacity_bytes=max(used, gpu.capacity_bytes)) for gpu, used in zip(gpus, taken.cards, strict=True)],
    )


class RemoteWorker:
    """Rebuilds one remote worker's state from the records that its sidecar gossips, and caches them in one dict per record type.

    The dicts are copied on write: one used in a WorkerState is never modified, and unchanged ones are shared between states.
    """

    def __init__(self, node_id: str, read: ReadRecord) -> None:
        self._node_id = node_id
        self._read = read
        self._keys: Mapping[str, bytes] = {}
        self._tables: dict[str, dict[str, Record]] = {prefix: {} for prefix in _KINDS}
        self._catalogue: tuple[CatalogueModel, ...] = ()
        self._demand: Rates = ()
        self._by_subject: dict[str, dict[ModelOrReplica, Record]] = {TIMING: {}, STORED: {}, FAILING: {}}  # with decoded names
        self._conversations = NO_CONVERSATIONS

    def update(self, keys: Mapping[str, bytes]) -> RemoteReport | None:
        """Return a remote worker's state from all keys that its sidecar gossips; None if they describe no worker. Raises InvalidField."""
        changed = self._changed_tables(keys)
        self._keys = dict(keys)
        self._tables.update(changed)
        if CATALOGUE in changed:
            catalogue = cast("dict[str, CatalogueModel]", changed[CATALOGUE])
            self._catalogue = tuple([catalogue[name] for name in sorted(catalogue)])
        for prefix in self._by_subject.keys() & changed.keys():
            self._by_subject[prefix] = {from_wire_name(name): record for name, record in changed[prefix].items()}
        if DEMAND in changed:
            demand = cast("dict[str, DemandRecord]", changed[DEMAND])
            self._demand = tuple([(model, each.rate_per_s) for model, each in demand.items()][:MAX_PUBLISHED_DEMAND])
        if CONVERSATION in changed:
            conversations = cast("dict[str, HeldConversation]", changed[CONVERSATION])
            self._conversations = {held.id: held for held in conversations.values()}
        worker = self._tables[WORKER].get("")
        return RemoteReport(self._state(worker), worker.presence, self._demand) if isinstance(worker, WorkerRecord) else None

    def _changed_tables(self, keys: Mapping[str, bytes]) -> dict[str, dict[str, Record]]:
        """Apply a remote worker's changed gossip keys to copies of its cached records. Raises InvalidField.

        Return one dict of records for each record type that changed, such as loaded models or timings.
        """
        changed: dict[str, dict[str, Record]] = {}
        for key in sorted({key for key, _ in keys.items() ^ self._keys.items()}):  # sorted to keep simulations deterministic
            record = self._read(key, keys[key]) if key in keys else None
            prefix, name = key[: len(MODEL)], key[len(MODEL) :]
            if prefix not in _KINDS:
                continue
            if prefix not in changed:
                changed[prefix] = self._tables[prefix].copy()
            if record is None:
                changed[prefix].pop(name, None)
            elif type(record) is _KINDS[prefix]:
                changed[prefix][check_model_name(name, "record") if prefix.endswith("/") else name] = record
            else:
                raise InvalidField("record", f"{key!r} has the wrong record type")
        return changed

    def _pools(self, count: int) -> tuple[MemoryPool, ...]:
        """Return the remote worker's memory figures for host RAM and each GPU, or () until all `count` have arrived by gossip."""
        table = cast("dict[str, MemoryPool]", self._tables[POOL])
        pools = tuple([table[str(at)] for at in range(min(count, MAX_POOLS)) if str(at) in table])
        return pools if len(pools) == count else ()

    def _replicas(self) -> list[ModelStatus]:
        """Return the status of each replica. Only a model with further replicas has a record for each, beside that of their sum."""
        models = cast("dict[str, ModelStatus]", self._tables[MODEL]).values()
        replicas = cast("dict[str, ModelStatus]", self._tables[REPLICA]).values()
        replicated = {each.name for each in replicas}
        return [*[each for each in models if each.name not in replicated], *replicas]

    def _state(self, worker: WorkerRecord) -> WorkerState:
        failing = cast("dict[ModelOrReplica, ModelFailure]", self._by_subject[FAILING])
        counters = self._tables[COUNTERS].get("")
        pools = self._pools(worker.pools) if worker.pools else ()
        replicas = [_with_known_gpus(each, len(pools)) for each in self._replicas()]
        models = by_model(replicas)
        stored = _stored_with_known_gpus(cast("dict[ModelOrReplica, StoredModel]", self._by_subject[STORED]), len(pools))
        asleep = [(as_replica(name), model) for name, model in stored.items() if model.tier is StorageTier.ASLEEP]
        sleeping = [model for replica, model in asleep if find_replica(models, replica) is None]
        in_memory: list[ModelStatus | StoredModel] = [*replicas, *sleeping]
        if pools:
            pools = _with_used_bytes(pools, in_memory)
            check_pools(pools)
        # Otherwise some records have not arrived yet. Without its pools, a catalogue would say that the worker cannot load its GPU models.
        is_complete = worker.catalogue_models == len(self._catalogue) and worker.pools == len(pools)
        return WorkerState(
            self._node_id,
            models,
            **dict(zip(GOSSIPED, worker.scalars, strict=True)),
            memory_used_bytes=sum([model.size_bytes for model in in_memory]),
            timings=cast("dict[ModelOrReplica, ModelTiming]", self._by_subject[TIMING]),
            gpu_source=worker.gpu_source,
            catalogue=self._catalogue if is_complete else None,
            failing=dict(islice(failing.items(), MAX_FAILING)) if failing else NOTHING_FAILS,
            cache=counters.counters if isinstance(counters, CountersRecord) else None,
            pools=pools,
            stored=stored,
            conversations=self._conversations,
            fetch_rates=cast("FetchRates", self._tables[RATES].get("", UNMEASURED_RATES)),
        )
