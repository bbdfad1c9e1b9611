"""The records in the scheduler's table of workers (`ClusterView`), and the rule for when a worker's report replaces an older one."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from roost.cluster.models.known_models import SharedCatalogue
from roost.cluster.report_fields import visible_values
from roost.cluster.values import value
from roost.cluster.worker_state import CacheCounters, CatalogueModel, Liveness, ReportDelta, WorkerState

NO_COUNTS = CacheCounters()
_LIVE = Liveness.LIVE  # cached: enum member lookup is slow


@value
class WorkerEntry:
    """The scheduler's record of one worker: its last accepted report, its liveness and the models that it can load."""

    state: WorkerState
    liveness: Liveness
    received_at: float
    is_streamed: bool
    stream: int = 0  # the number of the gRPC stream that carried the report; 0 if none
    catalogue: SharedCatalogue | None = None  # the last one sent since the worker started
    earlier_epochs: CacheCounters = NO_COUNTS  # totals from before its last restart

    @property
    def node_id(self) -> str:
        return self.state.node_id

    @property
    def is_available(self) -> bool:
        """Whether the worker is live and not draining."""
        return self.liveness is _LIVE and not self.state.is_draining

    @property
    def counters(self) -> CacheCounters:
        """The worker's model cache counters (hits, loads, evictions), summed across its restarts."""
        if self.earlier_epochs is NO_COUNTS:
            return self.state.cache or NO_COUNTS
        return sum_of((self.earlier_epochs, self.state.cache or NO_COUNTS))

    def age_s(self, now: float) -> float:
        """Return the seconds since the worker's last accepted report."""
        return max(0.0, now - self.received_at)


@value
class ReportResult:
    """The result of applying a worker's report to the scheduler's table of workers."""

    is_accepted: bool
    is_new_epoch: bool  # the worker is new or has restarted
    became_live: bool
    entry: WorkerEntry
    before: WorkerEntry | None  # its previous record, if any


@dataclass(frozen=True, slots=True)
class LivenessChange:
    """A worker's change of status (such as live to suspect) because its reports stopped. `after` is None if it was removed."""

    node_id: str
    before: Liveness
    after: Liveness | None
    silent_s: float


@dataclass(frozen=True, slots=True)
class ClusterTotals:
    """Cluster-wide sums over the live workers. The count `active_workers` leaves out workers that are draining."""

    active_workers: int
    average_gpu_utilization: float
    total_queue_depth: int


@dataclass(slots=True)
class ResidentModel:
    """The sorted names of the live workers that have one model ready or loading."""

    ready_on: list[str] = field(default_factory=list)
    loading_on: list[str] = field(default_factory=list)
    further_replicas: int = 0  # that are ready, beyond one on each worker of `ready_on`


def fits(size_bytes: int, capacity_bytes: int) -> bool:
    """Return whether a model of this size fits in this memory. An unknown (0) size or capacity always fits."""
    return size_bytes <= capacity_bytes or size_bytes == 0 or capacity_bytes == 0


def unpinned_memory(state: WorkerState) -> int:
    """Return the worker's memory minus that of pinned (never evicted) models, in bytes: at least 1, or 0 if the capacity is unknown."""
    capacity = state.memory_capacity_bytes
    if not capacity:
        return 0
    pinned = state.pinned_bytes
    return max(1, capacity - pinned) if pinned else capacity


def is_newer(state: WorkerState, known: WorkerEntry, stream: int) -> bool:
    """Return whether a worker's state report should replace the stored one.

    Reports are ordered by the worker's start time (epoch), then by sequence number. A value of 0 means unknown, and the report is accepted.

    A restarted worker can have an earlier start time if its clock was set back. Its report is accepted once the old process is marked dead,
    or is suspected to be down and the report arrives on a newer gRPC stream.
    """
    if state.epoch == 0 or known.state.epoch == 0:
        return True
    if state.epoch != known.state.epoch:
        is_over = known.liveness is Liveness.DEAD or (known.liveness is not _LIVE and stream > known.stream)
        return state.epoch > known.state.epoch or is_over
    return state.sequence == 0 or state.sequence > known.state.sequence


def has_restarted(before: WorkerState, after: WorkerState) -> bool:
    """Return whether the worker restarted between two reports. False if either report lacks an epoch (the id of a process run)."""
    return before.epoch not in (0, after.epoch) and after.epoch != 0


def has_visible_change(before: WorkerEntry, after: WorkerEntry, delta: ReportDelta | None) -> bool:
    """Return whether a worker's state changed in a way that status output would show.

    If `delta` is given, only the models that it lists as changed are compared.
    """
    old, new = before.state, after.state
    return (
        before.liveness is not after.liveness
        or old.busy_slots != new.busy_slots  # the most frequent change, and cheaper than the next line
        or visible_values(old) != visible_values(new)
        or before.catalogue is not after.catalogue
        or old.gpu_source is not new.gpu_source
        or old.cache != new.cache
        or old.failing != new.failing
        or old.pools != new.pools
        or (old.stored is not new.stored and old.stored != new.stored)
        or _models_or_timings_differ(old, new, delta)
    )


def _models_or_timings_differ(old: WorkerState, new: WorkerState, delta: ReportDelta | None) -> bool:
    """Return whether two reports of a worker differ in their loaded models or in their measured load and service times."""
    if delta is None:
        return old.models != new.models or old.timings != new.timings
    was, now, took, takes = old.models, new.models, old.timings, new.timings
    return any(was.get(name) != now.get(name) for name in delta.changed_models) or any(
        took.get(name) != takes.get(name) for name in delta.changed_timings
    )


def earlier_epochs(before: WorkerEntry | None, *, is_new_epoch: bool) -> CacheCounters:
    if before is None:
        return NO_COUNTS
    return before.counters if is_new_epoch else before.earlier_epochs


def sum_of(counters: Iterable[CacheCounters]) -> CacheCounters:
    """Add up cache counters field by field."""
    every = [(each.hits, each.cold_starts, each.joins, each.loads, each.evictions) for each in counters]
    return CacheCounters(*map(sum, zip(*every, strict=True)))


@dataclass(frozen=True, slots=True)
class ViewSnapshot:
    """A snapshot of the scheduler's table of workers (`ClusterView`). Times are in seconds.

    `own` lists the models configured on the scheduler, `shared` those configured on workers, and `seen` those found loaded on workers.
    `alive` and `dead` list worker names, oldest report first. All lists keep their order, because routing uses it to break ties.
    """

    dead_after_s: float
    forget_after_s: float
    max_workers: int
    own: tuple[CatalogueModel, ...]
    shared: tuple[SharedCatalogue, ...]
    seen: tuple[CatalogueModel, ...]
    entries: tuple[WorkerEntry, ...]
    alive: tuple[str, ...]
    dead: tuple[str, ...]
    now: float
    advanced_at: float
    silence_counts_from: float
    settle_s: float
    settled_at: float
    version: int

    def resident_on(self) -> Mapping[str, int]:
        """Count, for each model, the workers that report it as loading or ready."""
        return Counter(name for entry in self.entries for name in entry.state.models)
