"""Model cache types: `Residency` (a model's cache entry), `Lease` (a request's reference to it) and the actions that the cache emits."""

import enum
import math
from dataclasses import dataclass, field
from typing import NamedTuple

from roost.cluster.decision import Tenant
from roost.cluster.errors import RoostError
from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.names import BACKGROUND
from roost.cluster.replica import ModelOrReplica, Replica
from roost.worker.core.memory.options import NO_NEED, CacheNeed, RunOption


class Stage(enum.Enum):
    """The stages of a model's stay in the cache, in order. The model holds memory from LOADING through CLOSING."""

    FETCHING = "fetching"  # its files are not on disk yet
    WAITING = "waiting"  # waiting for memory
    LOADING = "loading"
    READY = "ready"
    ASLEEP = "asleep"  # evicted, but its process lives on, with the weights in a file or in RAM
    CLOSING = "closing"  # no longer usable, memory not yet free
    GONE = "gone"


# Cached because enum member lookup is slow and every request uses these.
_LOADING, _READY, _CLOSING = Stage.LOADING, Stage.READY, Stage.CLOSING


class Cause(NamedTuple):
    """Why a model is loaded or unloaded: the `reason` and `detail` of a ModelEvent."""

    reason: str
    detail: str = ""


class Parking(NamedTuple):
    """How the GPU's driver can park a sleeper. With `can_move`, it may then wake on any GPU of its type."""

    can_move: bool = False


class WakeKind(NamedTuple):
    """What decides the time of a server's wake."""

    is_from_disk: bool
    is_parked: bool


@dataclass(eq=False, slots=True)
class Residency:
    """A replica's entry in the worker's model cache, from load to unload. Only `ModelCache` modifies it. Unset timestamps are 0.0."""

    key: int
    replica: Replica
    size_bytes: int
    stage: Stage = Stage.WAITING
    leases: set[Lease] = field(default_factory=set)
    running: int = 0
    max_parallel: int = 1
    is_pinned: bool = False
    is_draining: bool = False  # it accepts no new requests, and is evicted once the current ones have ended
    is_evicted: bool = False  # it is closing because another model needs its memory
    unload_cause: Cause | None = None  # why it is closing or going to sleep
    footprint: Footprint | None = None
    is_retry: bool = False  # an earlier attempt at this load ran out of GPU memory
    asleep: Holding | None = None  # what it would keep while asleep; None if it cannot sleep
    awake: Holding | None = None  # what it has when ready; set only from going to sleep until it has woken
    parking: Parking | None = None  # None if it cannot be parked
    unparked: Holding | None = None  # what it kept while only asleep; set from the start of its parking until it has woken
    must_park: bool = False  # it is going to sleep, and the next load needs even the GPU memory that a sleeper keeps
    other_gpus: tuple[int, ...] | None = None  # set while it is parked and can move: the GPUs of another type than its own
    keeps_ram: bool = False  # a wake does not free the RAM that it takes while asleep
    kept_ram_bytes: int = 0  # the part of its awake memory that is left over from a sleep
    file_bytes: int = 0  # of its weights' file, as last measured
    cached_bytes: int = 0  # the part of that file which was in the page cache
    wakes: int = 0
    wake_times_s: dict[WakeKind, float] = field(default_factory=dict)  # the latest of each kind
    why_not_asleep: str = ""  # why it is being stopped, although it has a sleep mode
    closing_since: float = 0.0
    is_outdated: bool = False  # its recipe has changed, so it starts no request and restarts once the running ones have ended
    is_growing: bool = False  # that restart is for a larger KV cache, so its running responses pause for it
    option: RunOption | None = None  # the KV cache and device that were chosen for its load; None for a model without such a choice
    stated_tokens: int = 0  # the longest request that its server says it can take, if it has said
    unavailable_bytes: int = 0  # of the memory that its server was given, what was not free at its start
    is_replaced: bool = False  # a larger replica has taken over, so it is unloaded instead of restarted
    is_frugal: bool = False  # memory is being shared out, so its load takes no more than it needs
    is_for_agents: bool = False  # an agent had come when that option was chosen
    load_cause: Cause | None = None  # of a restart that no caller waits for
    is_restart: bool = False  # it replaces a running server, so it may take the GPUs of its model's other replicas
    displaced_siblings: tuple[Residency, ...] = ()  # those that must leave before it starts
    is_stuck: bool = False  # its last unload failed
    silent_since: float = 0.0  # while its server sends nothing and a sibling serves in its place
    was_disturbed: bool = False  # other programs changed their memory during its start, which then says nothing about its size
    has_shared_turn: bool = False  # another server changed its GPUs during its start, so that start says nothing about its size
    port: int = 0  # the fixed port that its server listens on, or 0
    last_use: int = 0
    queued_at: float = math.inf  # when a request or command asked for the load; infinite for a reload
    must_start_at: float = math.inf  # for its requests to meet their deadlines
    blocked_by: tuple[Residency, ...] = ()  # the victims of this load that an overdue request keeps in memory
    blocked_until: float = 0.0  # when to look for other victims
    wanted_since: float = math.inf  # since when a load has wanted its memory
    load_started_at: float = 0.0
    ready_at: float = 0.0
    idle_since: float = 0.0
    in_place_of: tuple[Replica, ...] = ()  # replicas to evict first to free memory for this one
    idle_victims: tuple[Replica, ...] = ()  # they go first instead, for a cache beyond its need; chosen anew with its option
    displaced: tuple[ModelOrReplica, ...] = ()  # other workers' models that have given way to this load
    recent_tenants: dict[Tenant, float] = field(default_factory=dict)  # when each tenant last used it, oldest first
    recent_until: float = 0.0  # until when it counts as used lately, by requests other than background work
    priority: int = 0  # the highest among those requests
    priority_until: float = 0.0

    @property
    def model(self) -> str:
        return self.replica.model

    @property
    def is_in_use(self) -> bool:
        return bool(self.leases)

    @property
    def urgency(self) -> int:
        """The highest priority among the requests that hold the model. It is BACKGROUND if there are only such requests, or none."""
        return max([lease.priority for lease in self.leases], default=BACKGROUND)

    @property
    def running_since(self) -> float:
        """The start of its oldest running request, other than background work; infinite if it has none."""
        return min([each.started_at for each in self.leases if each.is_running and each.priority != BACKGROUND], default=math.inf)

    @property
    def holding(self) -> Holding:
        return Holding(self.size_bytes, self.footprint)

    @property
    def is_parked(self) -> bool:
        """Whether its next wake must first restore it on a GPU."""
        return self.unparked is not None

    @property
    def wake_kind(self) -> WakeKind:
        return WakeKind(is_from_disk=2 * self.cached_bytes < self.file_bytes, is_parked=self.is_parked)

    @property
    def is_fixed(self) -> bool:
        """Whether the model cannot be evicted: it is pinned, or its last unload failed."""
        return self.is_pinned or self.is_stuck

    @property
    def has_memory(self) -> bool:
        return self.stage in (_LOADING, _READY, _CLOSING, Stage.ASLEEP)

    @property
    def cards(self) -> tuple[int, ...]:
        """The indexes of its GPUs. Empty on the CPU, and until they are chosen."""
        return () if self.footprint is None else self.footprint.cards

    @property
    def cache_tokens(self) -> int:
        return 0 if self.option is None else self.option.tokens

    @property
    def has_paged_cache(self) -> bool:
        """Whether the worker has sized a server that manages its own KV cache."""
        return self.option is not None and self.option.is_paged

    @property
    def can_grow(self) -> bool:
        """Whether it is such a server, and has less than whole GPUs."""
        return self.option is not None and self.option.is_paged and not self.option.is_whole

    @property
    def request_tokens(self) -> int:
        """The longest request that such a server holds: by its own figure, or else by the estimate."""
        return self.stated_tokens or self.cache_tokens

    def can_hold(self, tokens: int) -> bool:
        """Return False if this is such a server, and it must grow for a request of `tokens`."""
        return not self.can_grow or tokens <= self.request_tokens

    @property
    def can_run(self) -> bool:
        """Whether the model is ready and below its concurrency limit."""
        return self.stage is _READY and self.running < self.max_parallel and not self.is_outdated

    @property
    def takes_new_requests(self) -> bool:
        return self.stage is _READY and not self.is_draining

    @property
    def is_serving(self) -> bool:
        """Whether a new request would wait for nothing but a slot."""
        return self.stage is _READY and not (self.is_draining or self.is_outdated or self.silent_since)

    def __repr__(self) -> str:
        marks = f"{' pinned' if self.is_pinned else ''}{' draining' if self.is_draining else ''}"
        return f"<{self.replica} {self.stage.value} {self.size_bytes} B, {len(self.leases)} leases, {self.running} running{marks}>"


@dataclass(eq=False, slots=True)
class Lease:
    """A request's reference to a model, which keeps the model from being evicted. An explicit load command also takes one."""

    residency: Residency  # changes if the model must load again, as after a crash
    is_running: bool = False
    tenant: Tenant | None = None  # None for a load command, and on a worker that has seen no tenant
    is_use: bool = True  # False for background work, and for a restart that no request has asked for
    priority: int = 0  # 0-9, or BACKGROUND
    need: CacheNeed = NO_NEED  # of its model's next load
    evicts_no_other: bool = False  # it is a plan's load, which was priced with its named victims only
    started_at: float = 0.0  # when it last began to run

    def __repr__(self) -> str:
        return f"<Lease on {self.residency!r}{' running' if self.is_running else ''}>"


@dataclass(frozen=True, slots=True)
class StartFetch:
    """An action of the model cache: download or build the model's files, then report the result with `fetched` or `fetch_failed`."""

    residency: Residency


@dataclass(frozen=True, slots=True)
class StopFetch:
    """An action of the model cache: cancel the download of the model's files."""

    residency: Residency


@dataclass(frozen=True, slots=True)
class StartLoad:
    """An action of the model cache: load the model, or wake it from sleep mode, then report the result with `loaded` or `load_failed`."""

    residency: Residency


@dataclass(frozen=True, slots=True)
class Close:
    """An instruction from the model cache to unload a model or cancel its load. Call `ModelCache.closed` when done.

    If `residency.awake` is set on an evicted model, put it to sleep instead, and call `ModelCache.slept`.
    """

    residency: Residency
    is_eviction: bool


@dataclass(frozen=True, slots=True)
class Park:
    """An action of the model cache: move what a sleeper keeps on its GPU to RAM. Call `slept`, or `closed` if it had to be stopped."""

    residency: Residency


@dataclass(frozen=True, slots=True)
class RejectLeases:
    """An action of the model cache: fail the requests that wait for a model with `error`. `leases` identifies those requests."""

    leases: tuple[Lease, ...]
    error: RoostError


@dataclass(frozen=True, slots=True)
class HoldReload:
    """An action of the model cache: release `lease` once its model, which restarts without a caller, is ready."""

    lease: Lease


CacheEffect = StartFetch | StopFetch | StartLoad | Close | Park | RejectLeases | HoldReload
