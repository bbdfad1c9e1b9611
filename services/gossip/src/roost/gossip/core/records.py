"""Split a worker's state into the parts that are gossiped. The module `remote_worker` reassembles them.

Slow-changing state, such as the loaded models, becomes key-value records. Queue depth and GPU utilization become a `Load`.
"""

import heapq
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from typing import Any, Final

from roost.cluster.conversations import HeldConversation
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.models.replicas import replicas_of
from roost.cluster.models.tiers import UNMEASURED_RATES, FetchRates, StorageTier, StoredModel
from roost.cluster.replica import ModelOrReplica, Replica, model_of, to_wire_name
from roost.cluster.report_fields import gossiped_values
from roost.cluster.values import value
from roost.cluster.worker_state import (
    ENOUGH_SAMPLES,
    AgentTasks,
    CacheCounters,
    CatalogueModel,
    GpuSource,
    Liveness,
    ModelFailure,
    ModelStatus,
    ModelTiming,
    WorkerState,
)
from roost.gossip.core.work_changes import differs, has_work_changed, have_speeds_changed, published_work
from roost.gossip.protocol.state.hot_state import Load
from roost.scheduler.state.failures import strikes

SIDECAR: Final = "s"
WORKER: Final = "w"
COUNTERS: Final = "n"
MODEL: Final = "m/"
TIMING: Final = "t/"
CATALOGUE: Final = "c/"
FAILING: Final = "f/"
DEMAND: Final = "d/"
POOL: Final = "p/"
STORED: Final = "k/"
RATES: Final = "r"
CONVERSATION: Final = "v/"
REPLICA: Final = "e/"  # only for a model with further replicas, whose MODEL record adds them up

MAX_PUBLISHED_MODELS: Final = 500  # per worker; with timings, failures and as many tombstones, about half of a member's key limit
MAX_PUBLISHED_REPLICAS: Final = 128
MAX_PUBLISHED_TIMINGS: Final = 64
MAX_PUBLISHED_FAILURES: Final = 32
MAX_FAILURE_TEXT: Final = 80  # characters, so at most 320 of a record's 512 bytes
MAX_PUBLISHED_CATALOGUE: Final = 256  # a larger catalogue is not published, and the worker is assumed able to load any known model
MAX_PUBLISHED_STORED: Final = 256  # as many as a published catalogue has; the others are assumed to need a fetch
MAX_PUBLISHED_DEMAND: Final = 64  # the most requested models
MAX_DEVICE_BYTES: Final = 200  # with the longest name, a pool's record stays within 512 bytes
TIMING_STEP: Final = 1.1  # republish a timing when it changes by this factor
DEMAND_STEP: Final = 1.5  # republish a request rate when it changes by this factor; low rates vary by 10% from noise alone
BACKGROUND_STEP: Final = 1.9  # republish a count of background requests or agents when it about halves or doubles
MAX_RATE_PER_S: Final = 1e6  # far more than a sidecar can serve
PROGRESS_STEP: Final = 0.1  # republish a fetch when it has advanced by this share of its size
# Sleeping models hold memory. An unlisted adapter misleads schedulers least, because it loads quickly.
_STORED_ORDER: Final = {
    StorageTier.ASLEEP: 0,
    StorageTier.GOING_TO_SLEEP: 0,
    StorageTier.FETCHING: 1,
    StorageTier.DISK: 2,
    StorageTier.READY: 3,
}


@dataclass(frozen=True, slots=True)
class SidecarRecord:
    """A sidecar's gRPC addresses, as HOST:PORT. Clients dial `grpc_address`. Other schedulers dial `grpc_peer_address` if it is set."""

    grpc_address: str = ""
    grpc_peer_address: str = ""

    @property
    def for_peers(self) -> str:
        return self.grpc_peer_address or self.grpc_address


@value
class WorkerRecord:
    """The gossip record with a worker's liveness, addresses and capacity.

    `scalars` holds the values of `roost.cluster.report_fields.GOSSIPED`, in that order. `catalogue_models` counts the models that the
    worker can serve (None if not gossiped). `pools` counts its memory pools: host RAM and each GPU.
    """

    presence: Liveness
    scalars: tuple[Any, ...]
    gpu_source: GpuSource
    catalogue_models: int | None
    pools: int = 0


@value
class CountersRecord:
    """A worker's gossiped totals of model cache hits (the model was already loaded), cold starts, loads, evictions and so on."""

    counters: CacheCounters


@value
class DemandRecord:
    """One model's request rate at one sidecar, in requests per second. Raises InvalidField if out of range."""

    rate_per_s: float

    def __post_init__(self) -> None:
        if not 0.0 <= self.rate_per_s <= MAX_RATE_PER_S:
            raise InvalidField("rate_per_s", f"must be 0-{MAX_RATE_PER_S:g} (got {self.rate_per_s})")


Record = (
    SidecarRecord
    | WorkerRecord
    | CountersRecord
    | ModelStatus
    | ModelTiming
    | CatalogueModel
    | ModelFailure
    | DemandRecord
    | MemoryPool
    | StoredModel
    | FetchRates
    | HeldConversation
)
"""The value of one gossiped key. A key prefix that ends in "/" is followed by a model name, or for POOL and CONVERSATION by a number."""


def load_of(state: WorkerState, liveness: Liveness) -> Load:
    """Extract a worker's queue depth, busy slots and GPU utilization for gossip. An unresponsive worker is reported as draining."""
    gpu = min(1.0, max(0.0, state.gpu_utilization))
    return Load(state.queue_depth, state.busy_slots, gpu, state.is_draining or liveness is not Liveness.LIVE)


# --- publishing ---


def records_of(
    state: WorkerState, liveness: Liveness, catalogue: tuple[CatalogueModel, ...] | None, in_use: AbstractSet[Replica] = frozenset()
) -> dict[str, Record]:
    """Convert a worker's slow-changing state to key-value records for gossip. `in_use` names the models that are serving requests."""
    published = catalogue if catalogue is not None and len(catalogue) <= MAX_PUBLISHED_CATALOGUE else None
    records: dict[str, Record] = {
        WORKER: WorkerRecord(
            liveness, gossiped_values(state), state.gpu_source, None if published is None else len(published), len(state.pools)
        )
    }
    records.update(pool_records(state.pools))
    if state.cache is not None:
        records[COUNTERS] = CountersRecord(state.cache)
    records.update((CATALOGUE + model.name, model) for model in published or ())
    if liveness is not Liveness.DEAD:
        records.update((MODEL + status.name, published_status(status, in_use, state.slots)) for status in _models_to_publish(state))
        records.update((FAILING + to_wire_name(name), each) for name, each in _failures_to_publish(state))
        records.update((STORED + to_wire_name(name), state.stored[name]) for name in _stored_to_publish(state.stored))
    if state.fetch_rates != UNMEASURED_RATES:
        records[RATES] = state.fetch_rates
    timings = sorted(state.timings, key=lambda name: model_of(name) not in state.models)
    records.update((TIMING + to_wire_name(name), state.timings[name]) for name in timings[:MAX_PUBLISHED_TIMINGS])
    return records


def replica_records(state: WorkerState, in_use: AbstractSet[Replica], requests: Mapping[Replica, int]) -> dict[str, Record]:
    """Return the records of the replicas of models that have further ones. Their `in_flight` is their count in `requests`."""
    replicas = [replica for status in _models_to_publish(state) for replica in status.replicas][:MAX_PUBLISHED_REPLICAS]
    statuses = [published_status(each, in_use, state.slots) for each in replicas]
    return {
        REPLICA + to_wire_name(each.replica.key): replace(each, in_flight=requests.get(each.replica) or each.in_flight) for each in statuses
    }


def pool_records(pools: Sequence[MemoryPool]) -> dict[str, Record]:
    """Return the key-value records to gossip for a worker's memory pools: one for host RAM and one per GPU."""
    return {f"{POOL}{at}": published_pool(pool) for at, pool in enumerate(pools)}


def published_pool(pool: MemoryPool) -> MemoryPool:
    """Prepare a GPU's or the host's memory reading for gossip: round the utilisation and zero `used_bytes`, which peers recompute."""
    return pool._replace(
        used_bytes=0,
        utilization=None if pool.utilization is None else round(pool.utilization, 1),
        device=pool.device.encode()[:MAX_DEVICE_BYTES].decode(errors="ignore"),
    )


def _models_to_publish(state: WorkerState) -> list[ModelStatus]:
    """Return up to MAX_PUBLISHED_MODELS resident models, ready ones first."""
    return sorted(state.models.values(), key=lambda status: (not status.is_ready, status.name))[:MAX_PUBLISHED_MODELS]


def _stored_to_publish(stored: Mapping[ModelOrReplica, StoredModel]) -> list[ModelOrReplica]:
    """Choose which of a worker's stored models to gossip if there are too many. Sleeping and downloading models come first."""
    if len(stored) <= MAX_PUBLISHED_STORED:
        return list(stored)
    return heapq.nsmallest(MAX_PUBLISHED_STORED, stored, key=lambda name: (_STORED_ORDER[stored[name].tier], str(name)))


def _failures_to_publish(state: WorkerState) -> list[tuple[ModelOrReplica, ModelFailure]]:
    """Return the most recent model failures that affect scheduling, up to MAX_PUBLISHED_FAILURES."""
    last = [(name, each) for name, each in state.failing.items() if strikes(each)][-MAX_PUBLISHED_FAILURES:]
    return [(name, replace(each, why=each.why[:MAX_FAILURE_TEXT])) for name, each in last]


def published_status(status: ModelStatus, in_use: AbstractSet[Replica], slots: int) -> ModelStatus:
    """Return a model's status in the form that is gossiped. Request counts change too fast, so `in_flight` is reduced to 0 or 1."""
    ready_in_s, in_flight = round(status.ready_in_s, 1), int(any(each.replica in in_use for each in replicas_of(status)))
    return ModelStatus(
        status.name,
        status.phase,
        status.size_bytes,
        in_flight,
        ready_in_s=ready_in_s,
        is_pinned=status.is_pinned,
        max_parallel=status.max_parallel if status.max_parallel < slots else 0,
        footprint=status.footprint,
        background=status.background,
        is_protected=status.is_protected,
        tasks=status.tasks,
        work=published_work(status.work),
        is_lone=status.is_lone,
        overdue_s=round(status.overdue_s, 1),
        number=status.number,
        eviction_rank=status.eviction_rank,
    )


def is_significant_change(before: Record, after: Record) -> bool:  # noqa: PLR0911  # one for each kind
    """Return whether a gossiped record changed enough to send again. Model loading progress and small measurement changes do not count."""
    if before is after or before == after:
        return False
    if isinstance(before, ModelStatus) and isinstance(after, ModelStatus):
        if differs(before.background, after.background, BACKGROUND_STEP) or _have_tasks_changed(before.tasks, after.tasks):
            return True
        if differs(before.overdue_s, after.overdue_s, BACKGROUND_STEP):
            return True
        unmoved = replace(
            before,
            ready_in_s=after.ready_in_s,
            background=after.background,
            tasks=after.tasks,
            work=after.work,
            overdue_s=after.overdue_s,
            eviction_rank=after.eviction_rank,
        )
        return unmoved != after or has_work_changed(before.work, after.work)
    if isinstance(before, ModelTiming) and isinstance(after, ModelTiming):
        return (
            differs(before.service_time_s, after.service_time_s, TIMING_STEP)
            or differs(before.load_time_s, after.load_time_s, TIMING_STEP)
            or differs(before.prompt_token_s, after.prompt_token_s, TIMING_STEP)
            or differs(before.wake_time_s, after.wake_time_s, TIMING_STEP)
            or differs(before.unload_time_s, after.unload_time_s, TIMING_STEP)
            or differs(before.kv_token_bytes, after.kv_token_bytes, TIMING_STEP)
            or differs(before.checkpoint_tokens, after.checkpoint_tokens, TIMING_STEP)
            or before.keeps_kv_in_ram != after.keeps_kv_in_ram
            or before.is_load_doubtful != after.is_load_doubtful
            or before.service_samples < after.service_samples >= ENOUGH_SAMPLES
            or have_speeds_changed(before, after)
        )
    if isinstance(before, DemandRecord) and isinstance(after, DemandRecord):
        return differs(before.rate_per_s, after.rate_per_s, DEMAND_STEP)
    if isinstance(before, ModelFailure) and isinstance(after, ModelFailure):
        return strikes(before) != strikes(after)
    if isinstance(before, StoredModel) and isinstance(after, StoredModel) and before.tier is after.tier is StorageTier.FETCHING:
        return _has_progressed(before, after)
    if isinstance(before, StoredModel) and isinstance(after, StoredModel):
        retimed = before._replace(sleeper=before.sleeper._replace(wake_s=after.sleeper.wake_s))
        return retimed != after or differs(before.sleeper.wake_s, after.sleeper.wake_s, TIMING_STEP)
    return True


def _have_tasks_changed(before: AgentTasks | None, after: AgentTasks | None) -> bool:
    if before is None or after is None:
        return before is not after
    return (
        before.priority != after.priority
        or differs(before.announced, after.announced, BACKGROUND_STEP)
        or differs(before.inferred, after.inferred, BACKGROUND_STEP)
        or differs(1.0 - before.return_share, 1.0 - after.return_share, BACKGROUND_STEP)
        or differs(before.reload_s + before.prefill_s, after.reload_s + after.prefill_s, TIMING_STEP)
    )


def _has_progressed(before: StoredModel, after: StoredModel) -> bool:
    """Return whether a model download has progressed enough to gossip it again.

    Progress is gossiped after each PROGRESS_STEP of the total size, and when the total changes. While the total is unknown, progress is
    gossiped each time the number of downloaded bytes doubles.
    """
    step_bytes = PROGRESS_STEP * after.size_bytes or before.done_bytes
    return abs(after.done_bytes - before.done_bytes) >= step_bytes or differs(before.size_bytes, after.size_bytes, TIMING_STEP)


def demand_records(rates: Mapping[str, float]) -> dict[str, Record]:
    """Return the key-value records that gossip this sidecar's request rates for its most requested models."""
    most = sorted(rates, key=lambda model: (-rates[model], model))[:MAX_PUBLISHED_DEMAND]
    return {DEMAND + model: DemandRecord(min(rates[model], MAX_RATE_PER_S)) for model in most}
