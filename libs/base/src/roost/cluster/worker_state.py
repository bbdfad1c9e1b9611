"""`WorkerState`: one validated, immutable report of a worker's state."""

import enum
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from roost.cluster.conversations import NO_CONVERSATIONS, HeldConversations
from roost.cluster.errors import InvalidField
from roost.cluster.gpu_status import check_gpu_status
from roost.cluster.memory.pools import MAX_GPUS, Footprint, MemoryPool
from roost.cluster.models.groups import ModelGroup
from roost.cluster.models.tiers import MAX_STORED_MODELS, NOTHING_STORED, UNMEASURED_RATES, FetchRates, StoredModel
from roost.cluster.names import PRIORITIES, check_aliases, check_model_name, check_priority, check_worker_name
from roost.cluster.reach import check_reach
from roost.cluster.readiness import check_readiness
from roost.cluster.replica import ModelOrReplica, Replica
from roost.cluster.values import value
from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest

MAX_RESIDENT_MODELS = 10_000  # more than any memory holds; a larger report is a bug or an attack
MAX_FAILING = 256  # models; enough to show that a worker is broken
MAX_FAILURE_TEXT = 200  # characters
MIN_READY_IN_S = 0.05  # reported for an overdue or instant load, because 0 would mean ready or unknown
MAX_OUTCOMES = 4_096  # per report; the rest go in the next one
MAX_KV_TOKEN_BYTES = 2**32 - 1  # a uint32 on the wire
MAX_DURATION_S = 1e12  # far above any real duration, yet sums and squares stay finite
INVALID_DURATION = f"must be a finite number of seconds, 0 or more and at most {MAX_DURATION_S:g}"


class ModelPhase(enum.Enum):
    """Whether a model is loading or ready on a worker. A model that is not on the worker has no phase and is left out of reports."""

    LOADING = "loading"
    READY = "ready"

    __hash__ = object.__hash__  # faster than Enum's Python-level hash, which would run several times per report


_READY = ModelPhase.READY  # cached: enum member lookup is too slow for every model of every report


class GpuSource(enum.Enum):
    """The source of a worker's GPU utilization figure."""

    UNKNOWN = "unknown"
    NVML = "nvml"
    BUSY_SLOTS = "busy_slots"

    __hash__ = object.__hash__  # as above


class CacheResult(enum.Enum):
    """The result of a request's lookup in a worker's model cache."""

    HIT = "hit"
    COLD_START = "cold_start"
    JOIN = "join"
    REFUSED = "refused"  # rejected before the cache lookup, or sent back while it waited

    __hash__ = object.__hash__  # as above


class Liveness(enum.Enum):
    """A scheduler's belief about whether a worker is up. Only LIVE workers get new requests."""

    LIVE = "live"
    SUSPECT = "suspect"
    DEAD = "dead"

    __hash__ = object.__hash__  # as above


@value
class AgentTasks:
    """The callers that are in the middle of a task on one model of a worker, and so are expected back.

    - `announced`: those whose last response was a tool call, or whose running request offers tools.
    - `inferred`: those that have merely kept returning at once. `priority` is the highest of both kinds.
    - `reload_s`, `prefill_s`: what an eviction would cost each of them.
    - `return_share`: of the model's recent requests, those that were expected. They are no sign of further users.
    """

    announced: int = 0
    inferred: int = 0
    priority: int = 0
    reload_s: float = 0.0
    prefill_s: float = 0.0
    return_share: float = 0.0

    def __post_init__(self) -> None:
        if not (0 <= self.reload_s <= MAX_DURATION_S and 0 <= self.prefill_s <= MAX_DURATION_S):
            raise InvalidField("models.tasks", f"each duration {INVALID_DURATION}")
        if not 0 <= self.return_share <= 1:
            raise InvalidField("models.tasks.return_share", f"must be 0.0-1.0 (got {self.return_share})")
        check_priority(self.priority)


@value
class ModelStatus:
    """The state of one resident model. `ready_in_s` is the expected remaining load time; 0.0 if it is ready or unknown.

    `max_parallel` limits its concurrent requests; 0 means the worker's slot count.
    """

    name: str
    phase: ModelPhase
    size_bytes: int = 0
    in_flight: int = 0
    queued: int = 0
    ready_in_s: float = 0.0
    is_pinned: bool = False
    max_parallel: int = 0
    footprint: Footprint | None = None  # only while the model has memory, on a worker with pools
    background: int = 0  # running and queued background requests, which `in_flight` and `queued` leave out
    is_protected: bool = False  # background work may not evict it
    tasks: AgentTasks | None = None
    work: ModelWork | None = None  # None until it has had a request
    is_lone: bool = False  # it has lately had one request at a time
    overdue_s: float = 0.0  # the further wait for a load or a request that is overdue and holds up this model; part of `ready_in_s`
    replicas: tuple[ModelStatus, ...] = ()  # by number; empty if it has only its first. See `roost.cluster.models.replicas`
    number: int = 1  # of the replica, in an entry of `replicas`
    eviction_rank: int = 0  # of otherwise equal replicas, the worker evicts the lowest first; 0 if it does not say

    def __post_init__(self) -> None:
        check_model_name(self.name, "models.name")
        if not 0 <= self.overdue_s <= MAX_DURATION_S:
            raise InvalidField("models.overdue_s", INVALID_DURATION)
        if not 0 <= self.ready_in_s <= MAX_DURATION_S:  # also rejects NaN
            raise InvalidField("models.ready_in_s", INVALID_DURATION)

    @property
    def is_ready(self) -> bool:
        return self.phase is _READY

    @property
    def replica(self) -> Replica:
        return Replica(self.name, self.number)

    @property
    def gives_way(self) -> bool:
        """Whether only background requests use the model, so that any other load may take its memory at once."""
        return self.background > 0 and not (self.in_flight or self.queued or self.is_pinned)


ENOUGH_SAMPLES = 20  # a mean of this many requests gets full weight
MIN_DURATION_S = 1e-6  # smallest measured duration, because 0.0 means never measured


@value
class ModelTiming:
    """A worker's moving averages of one model's load and request times, in seconds; 0.0 means never measured.

    `prompt_token_s` is the prefill time per token, reported only by engines that may cache prefixes. `service_samples` counts the requests
    behind `service_time_s`, up to ENOUGH_SAMPLES; 0 means unspecified.
    """

    service_time_s: float = 0.0
    load_time_s: float = 0.0
    prompt_token_s: float = 0.0
    service_samples: int = 0
    wake_time_s: float = 0.0  # from asleep to ready
    unload_time_s: float = 0.0  # from its eviction until its memory is free, which includes going to sleep
    kv_token_bytes: int = 0  # a saved conversation's size per token; 0 if the worker does not save this model's conversations
    keeps_kv_in_ram: bool = False  # the model's conversations outlive an unload in the worker's RAM, from where no peer can copy them
    checkpoint_tokens: int = 0  # between the places at which a sliding-window or hybrid model can resume; 0 if it can at any token
    speeds: ServerSpeeds | None = None  # both are None until a request has ended
    typical: TypicalRequest | None = None
    is_load_doubtful: bool = False  # `load_time_s` rests on one load, which may have been a first start that compiled

    def __post_init__(self) -> None:
        if (
            0 <= self.service_time_s <= MAX_DURATION_S
            and 0 <= self.load_time_s <= MAX_DURATION_S
            and 0 <= self.prompt_token_s <= MAX_DURATION_S
            and 0 <= self.wake_time_s <= MAX_DURATION_S
            and 0 <= self.unload_time_s <= MAX_DURATION_S
            and 0 <= self.kv_token_bytes <= MAX_KV_TOKEN_BYTES
        ):
            return  # NaN fails these comparisons
        for name in ("service_time_s", "load_time_s", "prompt_token_s", "wake_time_s", "unload_time_s"):
            if not 0 <= getattr(self, name) <= MAX_DURATION_S:
                raise InvalidField(f"timings.{name}", INVALID_DURATION)
        raise InvalidField("timings.kv_token_bytes", f"must be 0-{MAX_KV_TOKEN_BYTES} (got {self.kv_token_bytes})")


@dataclass(frozen=True, slots=True)
class CatalogueModel:
    """The model settings that a scheduler needs for routing, such as engine and size.

    The minimum and maximum replica counts come from the scheduler's configuration, never from workers.
    """

    name: str
    engine: str
    size_bytes: int
    is_simulated: bool = False
    context_tokens: int = 0
    load_time_s: float = 0.0  # as the reporting worker expects; 0.0 if unknown
    aliases: tuple[str, ...] = ()
    min_copies: int = 0
    max_copies: int = 0  # 0 for no limit
    cold_start_worth_s: float = 0.0  # the cost of a cold start, in seconds of keeping an idle replica; 0.0 for the default
    footprint: Footprint | None = None  # on the reporting worker
    download_bytes: int = 0  # above 0 if a worker must fetch the model, unless its report lists it as stored; 1 if the size is unknown
    base: str = ""  # for a LoRA adapter, the model that it is loaded into
    lacks_tools: bool = False  # its server is known to be unable to call tools
    group: ModelGroup | None = None  # set if the entry is a group of other entries, which no worker loads
    lacks_pictures: bool = False  # it is known to be unable to read pictures
    is_variant: bool = False  # it is `base` itself, with other request settings
    is_builtin: bool = False  # one of the default models, which nobody has configured
    cannot_run: bool = False  # every load would fail, for example because it is too large
    can_think: bool = False  # its chat template has a thinking mode
    adds_stop: bool = False  # its request settings add stop strings
    is_found: bool = False  # it has no entry: it is in a folder, another program's store or an adopted server
    cannot_generate: bool = False  # it is an embedder or a reranker
    file_bytes: int = 0  # of its files; 0 if unknown
    chosen_aliases: tuple[str, ...] = ()  # those of a found model's aliases that an operator has set
    why_too_large: str = ""  # the error that its requests get if it exceeds the reporting worker's memory, with the remedy
    lacks_gpu: bool = False  # it would use a GPU, but the reporting worker has lost them all
    can_replicate: bool = False  # the reporting worker can hold several replicas of it, on different GPUs
    is_auto_sized: bool = False  # the worker sizes its server, and gives a further replica as much memory as one that has grown

    def __post_init__(self) -> None:
        check_model_name(self.name, "catalogue.name")
        if self.aliases:
            check_aliases(self.aliases, "catalogue.aliases")
        if not 0 <= self.load_time_s <= MAX_DURATION_S:
            raise InvalidField("catalogue.load_time_s", INVALID_DURATION)


# The fields of CatalogueModel that every codec copies by name. Recordings use these names as keys.
MODEL_FLAGS: Final = (
    "lacks_tools",
    "lacks_pictures",
    "is_variant",
    "is_builtin",
    "cannot_run",
    "can_think",
    "adds_stop",
    "is_found",
    "cannot_generate",
    "lacks_gpu",
    "can_replicate",
    "is_auto_sized",
)


@dataclass(frozen=True, slots=True)
class ModelFailure:
    """A model's consecutive failed loads and failed calls on one worker. `why` is the last error.

    `may_be_healthy` means that the engine is still running: it may only be slow, or the requests may have been at fault.
    """

    failed_loads: int = 0
    lost_calls: int = 0
    why: str = ""
    may_be_healthy: bool = False

    def __post_init__(self) -> None:
        if self.failed_loads < 0 or self.lost_calls < 0:
            raise InvalidField("failing", "counts must be 0 or more")
        if len(self.why) > MAX_FAILURE_TEXT:
            raise InvalidField("failing.why", f"has {len(self.why)} characters; at most {MAX_FAILURE_TEXT} are allowed")


@value
class CacheCounters:
    """A worker's model cache counters. They only increase until the worker process restarts."""

    hits: int = 0
    cold_starts: int = 0
    joins: int = 0
    loads: int = 0
    evictions: int = 0


@value
class PromptCacheMiss:
    """Why a request computed `tokens` that its worker had computed before, which took `lost_s`. `reason` is the code for `why`."""

    reason: str
    why: str
    tokens: int
    lost_s: float


@value
class PromptCacheUse:
    """How many of a request's `prompt_tokens` were cached. `miss` says why not more, if more could have been."""

    prompt_tokens: int
    cached_tokens: int
    miss: PromptCacheMiss | None = None


@value
class DecisionOutcome:
    """A worker's feedback on a request routed to it: a model cache hit, a cold start, a wait for a running load, or a rejection.

    At the end of a request with a long prompt, the worker sends the outcome a second time, with `prompt_cache`.
    """

    decision_id: str
    cache_result: CacheResult
    prompt_cache: PromptCacheUse | None = None


@value
class ReportDelta:
    """The models that may have changed between two state reports of a worker, so that the scheduler can skip the rest.

    `since` is the older report's sequence number. `models` and `timings` point to the newer report's fields of the same names. If those
    fields are replaced, this delta is out of date and is ignored.
    """

    since: int
    changed_models: tuple[str, ...]
    changed_timings: tuple[ModelOrReplica, ...]
    models: Mapping[str, ModelStatus] = field(repr=False)
    timings: Mapping[ModelOrReplica, ModelTiming] = field(repr=False)
    pinned_bytes: int


MAX_RAM_ID: Final = 32
_NO_MODELS: Mapping[str, ModelStatus] = frozendict()
_NO_TIMINGS: Mapping[ModelOrReplica, ModelTiming] = frozendict()
NOTHING_FAILS: Mapping[ModelOrReplica, ModelFailure] = frozendict()


def _check_ram_id(ram_id: str) -> None:
    if len(ram_id) > MAX_RAM_ID:
        raise InvalidField("shared_ram_id", f"must have at most {MAX_RAM_ID} characters")


@value
class WorkerState:
    """One report of a worker's state. Raises InvalidField if a value is out of range."""

    node_id: str
    models: Mapping[str, ModelStatus] = field(default_factory=lambda: _NO_MODELS)  # loading and ready
    queue_depth: int = 0
    gpu_utilization: float = 0.0
    timestamp: float = 0.0
    epoch: int = 0  # identifies one run of the worker process; 0 if not tracked
    sequence: int = 0  # counts that run's reports
    address: str = ""
    memory_capacity_bytes: int = 0
    memory_used_bytes: int = 0
    slots: int = 1
    busy_slots: int = 0
    queue_by_priority: tuple[int, ...] = ()
    timings: Mapping[ModelOrReplica, ModelTiming] = field(default_factory=lambda: _NO_TIMINGS)
    is_draining: bool = False
    gpu_source: GpuSource = GpuSource.UNKNOWN
    catalogue: tuple[CatalogueModel, ...] | None = None  # None if unchanged
    outcomes: tuple[DecisionOutcome, ...] = ()
    cache: CacheCounters | None = None
    failing: Mapping[ModelOrReplica, ModelFailure] = field(default_factory=lambda: NOTHING_FAILS)  # the models with recent failures
    http_address: str = ""
    peer_address: str = ""
    changes: ReportDelta | None = field(default=None, repr=False, compare=False)  # optional; only saves comparisons
    pools: tuple[MemoryPool, ...] = ()  # the host pool, then one per GPU; empty without a GPU
    stored: Mapping[ModelOrReplica, StoredModel] = field(default_factory=lambda: NOTHING_STORED)  # the same object until it changes
    fetch_rates: FetchRates = UNMEASURED_RATES
    preempts_background: bool = False  # only 0.6.0's schedulers read it
    reports_conversations: bool = False  # a minimal `ReportLoad` does not
    copy_bytes_per_s: int = 0  # of its recent copies of conversations; 0 if it has made none
    conversations: HeldConversations = field(default_factory=lambda: NO_CONVERSATIONS)
    gpu_state: str = ""  # see `roost.cluster.gpu_status`
    gpu_names: str = ""  # the product names of the GPUs that work
    gpu_problem: str = ""  # the driver's message about those that do not
    shared_ram_id: str = ""  # the same for the workers that share one machine's RAM; "" if this one's memory is its own
    shared_ram_bytes: int = 0  # that they may use together
    reach: str = ""  # see `roost.cluster.reach`; the coordinator sets it
    reach_problem: str = ""
    readiness: str = ""  # see `roost.cluster.readiness`
    readiness_problem: str = ""
    owed_models: str = ""  # whose replicas it has yet to restore in a rollout, one to a line

    def __post_init__(self) -> None:
        check_worker_name(self.node_id)
        if not 0.0 <= self.gpu_utilization <= 1.0:  # also rejects NaN
            raise InvalidField("gpu_utilization", f"must be 0.0-1.0 (got {self.gpu_utilization})")
        if not 0 <= self.timestamp < math.inf:
            raise InvalidField("timestamp", "must be seconds since the Unix epoch, or 0")
        if self.queue_depth < 0 or self.busy_slots < 0:
            raise InvalidField("queue_depth" if self.queue_depth < 0 else "busy_slots", "must be 0 or more")
        if self.slots < 1:
            raise InvalidField("slots", "must be 1 or more")
        if len(self.models) > MAX_RESIDENT_MODELS:
            raise InvalidField("models", f"lists {len(self.models)} models; at most {MAX_RESIDENT_MODELS} are allowed")
        if len(self.failing) > MAX_FAILING:
            raise InvalidField("failing", f"lists {len(self.failing)} models; at most {MAX_FAILING} are allowed")
        if len(self.pools) > MAX_GPUS + 1:
            raise InvalidField("pools", f"lists {len(self.pools)} pools; at most {MAX_GPUS + 1} are allowed")
        if len(self.stored) > MAX_STORED_MODELS:
            raise InvalidField("stored", f"lists {len(self.stored)} models; at most {MAX_STORED_MODELS} are allowed")
        if self.queue_by_priority and len(self.queue_by_priority) != PRIORITIES:
            raise InvalidField("queue_by_priority", f"must be empty or have {PRIORITIES} entries")
        self._check_texts()

    def _check_texts(self) -> None:
        _check_ram_id(self.shared_ram_id)
        check_gpu_status(self.gpu_state, self.gpu_names, self.gpu_problem)
        if self.reach or self.reach_problem:
            check_reach(self.reach, self.reach_problem)
        if self.readiness or self.readiness_problem or self.owed_models:
            check_readiness(self.readiness, self.readiness_problem, self.owed_models)

    def changes_from(self, before: WorkerState) -> ReportDelta | None:
        """Return which models changed between the worker's earlier report `before` and this one, or None if that is unknown."""
        delta = self.changes
        if delta is None or delta.since != before.sequence or self.epoch != before.epoch or self.epoch == 0:
            return None
        return delta if delta.models is self.models and delta.timings is self.timings else None

    @property
    def pinned_bytes(self) -> int:
        """The memory used by pinned models, which are never evicted."""
        delta = self.changes
        if delta is not None and delta.models is self.models:
            return delta.pinned_bytes
        pinned = 0
        for status in self.models.values():
            if status.is_pinned:
                pinned += sum([each.size_bytes for each in status.replicas if each.is_pinned]) if status.replicas else status.size_bytes
        return pinned

    def has_ready(self, model: str) -> bool:
        status = self.models.get(model)
        return status is not None and status.is_ready

    @property
    def ready_models(self) -> tuple[str, ...]:
        """The sorted names of the ready models (`loaded_models` in the proto)."""
        return tuple(sorted(name for name, status in self.models.items() if status.is_ready))

    def __repr__(self) -> str:
        return (
            f"<{self.node_id} e{self.epoch}#{self.sequence} ready={','.join(self.ready_models) or '-'} "
            f"queue={self.queue_depth} busy={self.busy_slots}/{self.slots}{' draining' if self.is_draining else ''}>"
        )
