"""The 2 kinds of work that keep a model in memory: jobs (accepted requests) and preloads (explicit load commands)."""

from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from roost.cluster.conversations import HeldConversation
from roost.cluster.decision import NO_TENANT, Tenant
from roost.cluster.prefix import NO_TEXT, PromptHashes, TextBytes
from roost.cluster.replica import Replica
from roost.cluster.tracking.run_times import RunEstimate
from roost.cluster.worker_state import CacheResult
from roost.scheduler.queueing.priority_queue import QueueHandle
from roost.worker.core.agent_tasks import TrackedConversation
from roost.worker.core.cache.residency import Lease
from roost.worker.core.memory.options import NO_NEED, CacheNeed, RunOption


class IncomingRequest(Protocol):
    """The fields of an inference request that the worker needs in order to admit and queue it.

    - `decision_id`: the scheduling decision that routed the request here, or empty.
    - `waited_for_load`: the request waited in the scheduler's queue for its model to load.
    - `spare_copies`: models that have enough replicas on other workers, and so are evicted first.
    - `can_reroute`: the client can retry on another worker and is within its attempt limit.
    - `tenant`: the tenant whose fair share the request uses, or None if it has none.
    - `requested_priority`: the client's priority if the tenant's cap lowered it to `priority`, else 0. It orders the tenant's own requests.
    - `caller`: who sent the request, such as an API key, or empty if unnamed.
    - `is_background`: it uses only what other requests leave, and gives way to them.
    """

    @property
    def model(self) -> str: ...
    @property
    def priority(self) -> int: ...
    @property
    def decision_id(self) -> str: ...
    @property
    def waited_for_load(self) -> bool: ...
    @property
    def spare_copies(self) -> tuple[Replica, ...]: ...
    @property
    def can_reroute(self) -> bool: ...
    @property
    def tenant(self) -> Tenant | None: ...
    @property
    def requested_priority(self) -> int: ...
    @property
    def caller(self) -> str: ...
    @property
    def is_background(self) -> bool: ...


class OpenPrompt(NamedTuple):
    """The prompt of a request that has not ended."""

    turn: HeldConversation
    hashes: PromptHashes


@dataclass(eq=False, slots=True)
class JobDeadline:
    """A request's deadline, with the data needed to predict whether the request will meet it."""

    at: float  # when the request must have finished
    timeout_s: float  # its whole time allowance
    max_tokens: int
    run: RunEstimate  # its predicted run time
    tokens: int = 0  # generated; set by the caller before it releases the job


@dataclass(eq=False, slots=True)
class Job:
    """A request that the worker has accepted, and that is queued or running. Times are monotonic seconds."""

    replica: Replica  # that it runs on or waits for; for a LoRA adapter, of the base model
    priority: int
    accepted_at: float
    cache_result: CacheResult
    lease: Lease
    number: int = 0  # in order of arrival
    ticket: QueueHandle | None = field(default=None, repr=False)
    waiting_since: float = 0.0  # with its time in a scheduler's queue
    granted_at: float | None = None  # when it got a slot
    can_reroute: bool = False
    can_reroute_urgently: bool = False  # also without `can_reroute`; the driver sets it
    is_counted: bool = False  # as a model cache hit or miss
    decision_id: str = ""  # of the scheduler's decision that sent it here
    deadline: JobDeadline | None = None
    adapter: str = ""
    tenant: Tenant | None = None
    requested_priority: int = 0
    charged_s: float = 0.0  # slot time charged to its tenant in advance
    caller: str = ""
    is_background: bool = False
    must_finish: bool = False  # a background job that is not stopped for other work
    turn_of: Tenant = NO_TENANT  # the tenant whose turn a background job takes
    is_preempted: bool = False  # it was told to stop, and keeps its slot until it is released
    has_output: bool = False  # a part of its response has been generated, so it is the last to lose its place in the queue
    outgrown: RunOption | None = None  # how its model ran when it last restarted for this job
    was_growth_required: bool = False  # that restart could evict
    cache_wait_began_at: float | None = None  # while it waits for other requests' KV cache
    crowded_need: CacheNeed = NO_NEED  # the cache that would have ended its last such wait
    conversation: TrackedConversation | None = None  # None for background work
    calls_tool: bool = False  # its response does; set by the caller before it releases the job
    will_be_resent: bool = False  # the model's server lacks its API; set in the same way
    tokens: int = 0  # of its prompt and response; likewise
    prompt_tokens: int = 0  # likewise
    cached_tokens: int = -1  # of its prompt; likewise, if the server says
    answer_tokens: int = 0  # that this worker generated; likewise
    prompt_token_s: float = 0.0  # its prefill time per token; likewise, if the server says
    may_cache_prompt: bool = False  # its server may cache prefixes, but does not time its prefill; likewise
    is_one_piece: bool = False  # its response was not streamed, so its first token says nothing about the prefill; likewise
    is_unstreamed: bool = False  # it has asked for its response in one piece; set before it runs
    input_bytes: TextBytes = NO_TEXT  # of an input that has no hashes; likewise
    is_restored: bool = False  # it went on from another worker's KV cache; set before it is released
    has_failed: bool = False  # its server has rejected or failed it; likewise
    prompt: OpenPrompt | None = None  # unless it is short; set before it runs
    held_id: int = -1  # of its conversation in the worker's reports, once it runs
    lost_share: float = 0.0  # of its prefill, which repeats what its server has evicted; set once it runs
    has_begun: bool = False  # it has gone to that replica's server, so it cannot move to another

    @property
    def model(self) -> str:
        return self.replica.model

    @property
    def rank(self) -> tuple[int, int]:
        """Higher for a job that keeps its part of the KV cache before another."""
        return self.lease.priority, -self.number

    def record_output(self) -> None:
        """Record that a part of the response exists, so that the job is neither re-routed nor too late if it returns to the queue."""
        self.has_output = True
        self.can_reroute = self.can_reroute_urgently = False
        self.deadline = None


@dataclass(eq=False, slots=True)
class Preload:
    """An unfinished command to load a model ahead of any request. `number` is its position in the order of arrival."""

    model: str
    requested_at: float
    cache_result: CacheResult
    lease: Lease
    number: int = 0
    is_pinned: bool = False
    adapter: str = ""

    @property
    def replica(self) -> Replica:
        """The replica that it waits for. While it waits for an adapter's download, that is the base model's first."""
        replica = self.lease.residency.replica
        return Replica(self.model) if replica.model == self.adapter else replica


Holder = Job | Preload
