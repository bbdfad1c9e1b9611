"""The scheduler's record of a worker that can take new requests (`Candidate`), and groups of workers with the same models."""

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from roost.cluster.models.replicas import all_replicas, find_replica
from roost.cluster.models.tiers import NOTHING_STORED, StorageTier
from roost.cluster.replica import ModelOrReplica, Replica, place_of
from roost.cluster.tracking.stored_models import replicas_in, with_sleepers_evicted
from roost.cluster.tracking.worker_entry import unpinned_memory
from roost.cluster.tracking.worker_memory import unpinned_pools, unusable_memory
from roost.cluster.values import value
from roost.cluster.view import WorkerEntry
from roost.cluster.work import ServerSpeeds
from roost.cluster.worker_state import ModelStatus, ModelTiming, ReportDelta, WorkerState
from roost.scheduler.cost.memory import EvictionCache, ExpectedMemory, HeldMemory, Residents
from roost.scheduler.state.replica_entries import replica_entry, with_first_replicas
from roost.scheduler.state.reservations import ReservationTotals
from roost.scheduler.state.sent_conversations import SentConversations

# Less than 1 request on the largest possible worker (10,000 slots), so that GPU utilization only breaks ties.
_UTILIZATION_WEIGHT = 1e-5
_NO_MODELS: AbstractSet[str] = frozenset()


@value
class Estimate:
    """A request's expected wait on one worker: `wait_s` seconds until it starts, with `ahead` requests queued before it."""

    wait_s: float
    ahead: int
    load_s: float | None = None  # time until the model is ready; None if it already is
    is_loading: bool = False
    memory_s: float = 0.0  # the part of `load_s` spent waiting for memory
    fetch_s: float = 0.0  # the part of `load_s` spent downloading, if the load has not started
    tier: StorageTier | None = None  # where such a load gets the weights; None for the worker's own disk
    guessed_s: float = 0.0  # a further part of `wait_s` that no observed wait has confirmed


FREE_SLOT = Estimate(wait_s=0.0, ahead=0)
DEPENDS_ON_MODEL = Estimate(wait_s=-1.0, ahead=0)  # sentinel: the wait differs between the worker's ready models


@dataclass(frozen=True, slots=True)
class GroupKey:
    """The key by which the scheduler groups workers that can serve the same models."""

    loadable: frozenset[str]
    is_open: bool = False  # the workers report no model list, and also accept any model of up to `max_model_bytes`
    max_model_bytes: int = 0


class Group:
    """A set of workers that can load the same models. Maintained by `Fleet` and compared by identity."""

    __slots__ = ("is_open", "key", "loadable", "max_model_bytes", "members", "outstanding")

    def __init__(self, key: GroupKey) -> None:
        self.key = key
        self.loadable = key.loadable
        self.is_open = key.is_open
        self.max_model_bytes = key.max_model_bytes
        self.members: list[Candidate] = []  # unordered
        self.outstanding = 0  # requests waiting, running and reserved on all members

    def add(self, candidate: Candidate) -> None:
        candidate.group = self
        candidate.position = len(self.members)
        self.members.append(candidate)
        self.outstanding += candidate.outstanding

    def remove(self, candidate: Candidate) -> None:
        last = self.members.pop()
        if last is not candidate:
            self.members[candidate.position] = last
            last.position = candidate.position
        self.outstanding -= candidate.outstanding


class Candidate:
    """The scheduler's record of a worker that can take new requests. Compared by identity, and changed only through its methods.

    `queue_depth` counts queued requests, and `outstanding` queued plus running ones. Both include requests still on their way to the
    worker. The `cache_*` methods store derived values until the worker's state changes.

    A worker's record also stands for the first replica of each of its models, and `state.models` lists only those. `statuses` has the
    further ones too, because they hold its memory. Each of them has a record of its own, by which requests are priced
    (`replica_entries.py`). That has the worker's `node_id`, the worker's record as `host`, and its own `number` and `place`.
    """

    __slots__ = (
        "_further_ready_since",
        "_host",
        "_stored",
        "awaiting_fetch",
        "base_estimate",
        "base_s",
        "blocked_requests",
        "entry",
        "eviction_cache",
        "expected_memory",
        "fetching",
        "further",
        "group",
        "has_limits",
        "has_overdue",
        "has_unsized",
        "held_memory",
        "indexed_keys",
        "loading",
        "max_indexed_key",
        "node_id",
        "number",
        "outstanding",
        "place",
        "position",
        "queue_depth",
        "ready",
        "ready_since",
        "remeasured",
        "replicated",
        "reserved",
        "residents",
        "sent",
        "service_time_s",
        "sleepers",
        "sleeping_engines",
        "speeds",
        "state",
        "statuses",
        "unpinned_bytes",
        "unpinned_pools",
        "unshared",
        "unusable_bytes",
    )

    group: Group

    def __init__(self, entry: WorkerEntry, reserved: ReservationTotals, host: Candidate | None = None, number: int = 1) -> None:
        self.state = entry.state  # unlike `entry.state`, this counts the memory of sleeping models as free
        self.node_id = entry.state.node_id
        self._host = host
        self.number = number
        self.place = place_of(self.node_id, number)
        self.further: dict[Replica, Candidate] = {}  # also those that were priced for a load
        self.replicated: AbstractSet[str] = _NO_MODELS  # the models with a further replica, even a sleeping one
        self.reserved = reserved
        self.ready: AbstractSet[str] = frozenset()
        self.loading: AbstractSet[str] = frozenset()
        self.ready_since: dict[str, float] = {}  # scheduler time at which each model was seen to become ready
        self._further_ready_since: dict[Replica, float] = {}  # the same from `restore`, until a further replica has its record
        self.position = 0
        self.speeds: dict[str, tuple[ServerSpeeds, ModelTiming, ServerSpeeds]] = {}  # cached by `Prospects`, after what they rest on
        self.sent: dict[str, SentConversations] = {}  # by model, while the worker reports no work for it
        # For the per-model indexes: the `base_s` last used as each model's key (the stored key is at most this), and their maximum.
        self.indexed_keys: dict[str, float] = {}
        self.max_indexed_key = 0.0
        self.remeasured: tuple[ModelOrReplica, ...] | None = None  # models whose timings changed in the last report; None means all
        self.has_limits = False  # some model's concurrency limit is below the slot count
        self.has_overdue = False  # some model is held up by an overdue load or request
        self.has_unsized = False  # some model has no size yet, because it waits for memory
        self.unpinned_pools: tuple[int, ...] = ()  # `unpinned_bytes` for the host and each GPU; empty without GPUs
        self.unusable_bytes = 0  # memory that no model can fill; 0 without GPUs
        self._stored = NOTHING_STORED  # the mapping from which `sleepers` and `fetching` were read
        self.sleepers: tuple[Replica, ...] = ()  # in sleep mode, which any load may evict
        self.fetching: tuple[str, ...] = ()  # loading models whose files are still downloading
        self.awaiting_fetch = 0  # requests for those models; they need no slot yet, so `outstanding` leaves them out
        self._apply_report(entry, unpinned_memory(entry.state), None)

    def update(self, entry: WorkerEntry, unpinned: int, delta: ReportDelta | None) -> None:
        """Update this worker's record from a newer state report. `delta` lists what changed in the report, if known."""
        before = self.outstanding
        self._apply_report(entry, unpinned, delta)
        if self._host is None:
            self.group.outstanding += self.outstanding - before

    @property
    def host(self) -> Candidate:
        """The record of the whole worker, which has the memory."""
        return self._host or self

    @property
    def has_several_gpus(self) -> bool:
        """Whether the worker has a choice of GPUs."""
        return len(self.host.unpinned_pools) > 2

    def replica_of(self, model: str) -> Replica:
        """Return the replica of the model that this record stands for."""
        return Replica(model, self.number)

    def address_of(self, model: str) -> ModelOrReplica:
        """Return what a command must name to apply to this record's replica of the model alone."""
        return self.replica_of(model) if self.number > 1 or model in self.replicated else model

    def record_of(self, replica: Replica) -> Candidate:
        """Return the record of one of the worker's replicas, which it may lack."""
        if replica.number == self.number:
            return self
        if self._host is not None:
            return self._host.record_of(replica)
        found = self.further.get(replica)
        if found is None:
            entry = replica_entry(self.entry, self.state, replica)
            found = self.further[replica] = Candidate(entry, self.reserved.of_replica(replica), self, replica.number)
            found.group = self.group
            if replica in self._further_ready_since:
                found.ready_since[replica.model] = self._further_ready_since.pop(replica)
        return found

    def status_of(self, replica: Replica) -> ModelStatus | None:
        """Return the status of one of the worker's replicas, or None if the worker does not report it."""
        if replica.number == self.number:
            return self.state.models.get(replica.model)
        return find_replica(self.host.entry.state.models, replica)

    def unreported_loads(self) -> list[Replica]:
        """Return the replicas that the worker was sent a request or command for, and that its report does not list yet."""
        models, reserved = self.state.models, self.reserved
        loads = [self.replica_of(model) for model in reserved.by_model if model not in models]
        if reserved.further:
            loads += [replica for replica, part in reserved.further.items() if part.count and self.status_of(replica) is None]
        return loads

    def sibling_cards(self, replica: Replica) -> tuple[int, ...]:
        """Return the GPUs of the worker's other replicas of this replica's model."""
        model, number = replica
        if number == 1 and model not in self.replicated:
            return ()
        footprints = [each.footprint for each in self.statuses if each.name == model and each.number != number]
        footprints += [self.state.stored[each.key].footprint for each in self.sleepers if each.model == model and each.number != number]
        return tuple(sorted({card for each in footprints if each is not None for card in each.cards}))

    def _apply_report(self, entry: WorkerEntry, unpinned: int, delta: ReportDelta | None) -> None:
        has_gpus = self._host is None and len(entry.state.pools) > 2
        state = entry.state
        self.statuses: Collection[ModelStatus] = all_replicas(state.models) if has_gpus else state.models.values()
        if state.stored is not NOTHING_STORED or self._stored is not NOTHING_STORED:
            state = self._read_tiers(state)
        if has_gpus:
            state = with_first_replicas(state)
        if has_gpus or self.replicated:
            self.replicated = {each.name for each in self.statuses if each.number > 1} | {
                each.model for each in self.sleepers if each.number > 1
            }
        slots, models = state.slots, state.models
        checks_all = has_gpus or self.has_limits or self.has_unsized or self.has_overdue or slots != self.state.slots
        to_check = self.statuses if delta is None or checks_all else [models[name] for name in delta.changed_models if name in models]
        self.has_limits = self.has_unsized = self.has_overdue = False
        for status in to_check:
            if 0 < status.max_parallel < slots:
                self.has_limits = True
            if not status.size_bytes:
                self.has_unsized = True
            if status.overdue_s:
                self.has_overdue = True
        self.remeasured = None if delta is None else delta.changed_timings
        self.entry = entry
        self.unpinned_bytes = unpinned  # memory not used by pinned models; 0 if unknown
        self.state = state
        if self._host is None and (state.pools or self.unpinned_pools):
            self.unpinned_pools, self.unusable_bytes = unpinned_pools(entry.state), unusable_memory(entry)
        # Computed lazily by `WaitEstimator`, once per report.
        self.service_time_s: float | None = None
        self.blocked_requests: int | None = None
        self.held_memory: HeldMemory | None = None
        self.expected_memory: ExpectedMemory | None = None  # computed lazily by `EvictionCosts`, as is the next
        self.residents: Residents | None = None
        self.sleeping_engines: frozenset[str] | None = None  # computed lazily by `LoadEstimates`
        self.unshared: AbstractSet[Replica] | None = None  # computed lazily by `requests_if_alone`
        self._count_load()

    def _read_tiers(self, state: WorkerState) -> WorkerState:
        """Note which of the worker's models are in sleep mode or downloading, according to its report `state`.

        Return that report, adjusted to count sleeping models' memory as free, because any load may evict them.
        """
        if state.stored is not self._stored:
            self._stored = state.stored
            self.sleepers = replicas_in(state, StorageTier.ASLEEP)
            self.fetching = tuple([each.model for each in replicas_in(state, StorageTier.FETCHING)])
        self.awaiting_fetch = min(state.queue_depth, sum([state.models[name].queued for name in self.fetching if name in state.models]))
        return with_sleepers_evicted(state, self.sleepers) if self.sleepers else state

    def recount(self) -> bool:
        """Recount the worker's queued and running requests, including those on their way to it. Return whether the count fell."""
        before = self.outstanding
        self.expected_memory = None
        self._count_load()
        if self._host is None:
            self.group.outstanding += self.outstanding - before
        return self.outstanding < before

    def _count_load(self) -> None:
        """Recompute the worker's request counts: those in its last report plus those assigned to it since."""
        self.queue_depth = self.state.queue_depth + self.reserved.count
        self.outstanding = self.queue_depth + self.state.busy_slots - self.awaiting_fetch
        # Invalidate the cached values that depend on the load.
        self.base_estimate: Estimate | None = None  # the wait at priority 0 for any ready model
        self.eviction_cache: EvictionCache | None = None
        self.base_s: float | None = None  # the part of an index's key that is the same for all models

    def reserve(self) -> None:
        """Count a request that was just assigned to the worker and is not in its state report yet. Faster than recounting all requests."""
        self.queue_depth += 1
        self.outstanding += 1
        self.base_estimate = self.eviction_cache = self.base_s = None
        if self._host is None:
            self.group.outstanding += 1
        else:
            self._host.reserve()

    def set_ready(self, ready: AbstractSet[str], *, is_new: bool) -> tuple[AbstractSet[str], AbstractSet[str]]:
        """Set the worker's loaded models, and return the (removed, added) names. `is_new` means that the worker has just joined."""
        before, self.ready = self.ready, ready
        lost, gained = before - ready, ready - before
        for model in lost:
            self.ready_since.pop(model, None)
            self.sent.pop(model, None)
        if not is_new:
            self.ready_since.update(dict.fromkeys(gained, self.entry.received_at))
        return lost, gained

    def set_loading(self, loading: AbstractSet[str]) -> AbstractSet[str]:
        """Set the models that this worker is loading, and return the previous set."""
        before, self.loading = self.loading, loading
        return before

    def restore(self, ready_since: Mapping[Replica, float]) -> None:
        """Set the time at which each of the worker's replicas became ready, from a snapshot or from the worker's previous record."""
        self.ready_since = {replica.model: at for replica, at in ready_since.items() if replica.number == 1}
        further = self._further_ready_since = {replica: at for replica, at in ready_since.items() if replica.number > 1}
        for replica, record in self.further.items():
            record.ready_since = {replica.model: further.pop(replica)} if replica in further else {}

    def all_ready_since(self) -> Mapping[Replica, float]:
        """Return the time at which each of the worker's replicas became ready, for `restore`."""
        records = (self, *self.further.values())
        return {each.replica_of(model): at for each in records for model, at in each.ready_since.items()} | self._further_ready_since

    @property
    def is_loading(self) -> bool:
        """Whether the report has a replica that is not ready."""
        return bool(self.loading) or (bool(self.replicated) and not all(each.is_ready for each in self.statuses))

    def has_or_loads(self, model: str) -> bool:
        """Return whether the worker has the model, is loading it, or was just sent a request or command that will load it."""
        return model in self.state.models or model in self.reserved.by_model

    def slots_for(self, model: str) -> int:
        """Return how many requests for the model the worker can run at once."""
        status = self.state.models.get(model) if self.has_limits else None
        return status.max_parallel if status is not None and 0 < status.max_parallel < self.state.slots else self.state.slots

    def free_slots_for(self, model: str) -> int:
        """Return how many more requests for the model the worker could run at once. Queued requests make it negative."""
        free, limit = self.state.slots - self.outstanding, self.slots_for(model)
        if limit == self.state.slots:
            return free
        status = self.state.models[model]
        return min(free, limit - status.in_flight - status.queued - self.reserved.by_model.get(model, 0))

    def loading_into_memory(self) -> list[ModelStatus]:
        """Return the replicas that the worker is loading, except those that are still downloading or would give way to another load."""
        if not (self.loading or self.replicated):
            return []
        return [each for each in self.statuses if not (each.is_ready or each.name in self.fetching or each.gives_way)]

    # --- cached derived values ---

    def cache_service_time(self, seconds: float) -> float:
        self.service_time_s = seconds
        return seconds

    def cache_blocked_requests(self, requests: int) -> int:
        self.blocked_requests = requests
        return requests

    def cache_held_memory(self, held: HeldMemory) -> HeldMemory:
        self.held_memory = held
        return held

    def cache_expected_memory(self, expected: ExpectedMemory) -> ExpectedMemory:
        self.expected_memory = expected
        return expected

    def cache_residents(self, residents: Residents) -> Residents:
        self.residents = residents
        return residents

    def cache_sleeping_engines(self, engines: frozenset[str]) -> frozenset[str]:
        self.sleeping_engines = engines
        return engines

    def cache_unshared(self, names: AbstractSet[Replica]) -> AbstractSet[Replica]:
        self.unshared = names
        return names

    def cache_base_estimate(self, estimate: Estimate) -> Estimate:
        self.base_estimate = estimate
        return estimate

    def cache_eviction(self, eviction_cache: EvictionCache) -> EvictionCache:
        self.eviction_cache = eviction_cache
        return eviction_cache

    def cache_base_key(self, seconds: float) -> None:
        self.base_s = seconds

    def cache_max_indexed_key(self, seconds: float) -> None:
        self.max_indexed_key = seconds


def load(candidate: Candidate) -> float:
    """Return how busy the worker is: its queued, running and just-assigned requests per slot. GPU utilization breaks ties."""
    return candidate.outstanding / candidate.state.slots + _UTILIZATION_WEIGHT * candidate.state.gpu_utilization
