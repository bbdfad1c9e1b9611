"""The scheduler's input and output: a request that needs a worker, and the chosen worker with the reason and the cost."""

import enum
import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField, NoCapacity
from roost.cluster.names import check_model_name, check_priority, check_request_id
from roost.cluster.prefix import NO_TEXT, TextBytes, check_hashes
from roost.cluster.replica import Replica
from roost.cluster.values import value

MAX_EXCLUDED = 256  # most workers that a caller may exclude; more rejections than this indicate another problem
NO_WORKERS: frozenset[str] = frozenset()
BACKGROUND_RETRY_S: Final = 10.0


class Tenant(NamedTuple):
    """The tenant of a request; the empty name means no tenant. `max_queued` limits its queued requests (0: no limit)."""

    name: str = ""
    weight: float = 1.0
    max_queued: int = 0


NO_TENANT: Final = Tenant()


class GroupChoice(NamedTuple):
    """How a request for the group `name` came to its model. `why` is for `roost explain`. `fallbacks` are the group's other models."""

    name: str
    why: str
    max_wait_s: float
    fallbacks: tuple[str, ...]


class LastWorker(NamedTuple):
    """The worker that served a conversation's last turn, as its client remembers. `model` is set if the request names a group."""

    worker_id: str
    address: str
    model: str = ""


@value
class PlacementRequest:
    """One request that needs a worker. Raises InvalidField, with the proto field's name, if a value is out of range."""

    request_id: str
    model: str
    priority: int = 0
    prompt_tokens: int = 0  # 0 if unknown
    max_tokens: int = 0  # 0 if unknown
    deadline_s: float = 0.0  # the time within which the request must start; 0.0 for no limit
    excluded: frozenset[str] = NO_WORKERS
    may_queue: bool = False
    prefix: tuple[int, ...] = ()  # the prompt's block hashes, from `hash_prompt`
    tenant: Tenant | None = None  # None if tenants are not configured
    requested_priority: int = 0  # the client's priority if the tenant's cap lowered it to `priority`, else 0
    adapter: str = ""  # set by the scheduler for a LoRA adapter; `model` is then its base model
    lacking_adapter: frozenset[str] = NO_WORKERS  # added to `excluded`: they lack `adapter`, only simulate `model`, or are too short
    failed_models: tuple[str, ...] = ()  # if `model` is a group, its models that have failed this request
    group: GroupChoice | None = None  # set by the scheduler if the request named a group; `model` is then the chosen one
    prefix_bytes: TextBytes = NO_TEXT  # the length that `prefix` covers; 0 if its blocks all have BLOCK_BYTES, as in older recordings
    session: int = 0  # from `hash_session`; 0 if the client named no conversation
    is_background: bool = False  # it ranks below priority 0; see `queueing/background.py`
    is_continued: bool = False  # background work that has given way after a part of its response
    last_worker: LastWorker | None = None
    input_bytes: TextBytes = NO_TEXT  # of an input that has no `prefix`, such as the texts to embed; 0 if unknown
    owner: str | None = None  # of the prompt caches that it may use; None if unknown

    def __post_init__(self) -> None:
        check_request_id(self.request_id)
        check_model_name(self.model, "model_required")
        check_priority(self.priority)
        if self.prompt_tokens < 0 or self.max_tokens < 0:
            name, tokens = ("prompt_tokens", self.prompt_tokens) if self.prompt_tokens < 0 else ("max_tokens", self.max_tokens)
            raise InvalidField(name, f"must be 0 (unknown) or more (got {tokens})")
        if not 0 <= self.deadline_s < math.inf:
            raise InvalidField("deadline_s", f"must be a finite number of seconds, 0 (no deadline) or more (got {self.deadline_s})")
        if self.prefix or self.prefix_bytes:
            check_hashes(self.prefix, self.prefix_bytes)

    @property
    def priority_within_tenant(self) -> int:
        """The priority that the client asked for, before any tenant cap. It orders only requests of the same tenant."""
        return self.requested_priority or self.priority

    @property
    def cache_owner(self) -> str | None:
        """The `owner` or, if that is unknown, the tenant."""
        if self.owner is None and self.tenant is not None:
            return self.tenant.name
        return self.owner

    def excluding(self, workers: Iterable[str]) -> PlacementRequest:
        """Return a copy that also excludes these workers. 3 times faster than `dataclasses.replace`."""
        return PlacementRequest(
            self.request_id,
            self.model,
            self.priority,
            self.prompt_tokens,
            self.max_tokens,
            self.deadline_s,
            self.excluded.union(workers),
            self.may_queue,
            self.prefix,
            self.tenant,
            self.requested_priority,
            self.adapter,
            self.lacking_adapter,
            self.failed_models,
            self.group,
            self.prefix_bytes,
            self.session,
            self.is_background,
            self.is_continued,
            self.last_worker,
            self.input_bytes,
            self.owner,
        )


def background_timeout(waited_s: float) -> NoCapacity:
    """Build the error for a background request that has reached its wait limit."""
    return NoCapacity(f"other requests left no capacity for this background request within {waited_s:.0f} s", BACKGROUND_RETRY_S)


class Action(enum.Enum):
    """What the chosen worker will do for the request."""

    SERVE = "serve"  # cache hit: the model is ready on the worker
    COLD_START = "cold_start"  # the model is loading, or must be loaded
    MIGRATE = "migrate"  # running streams are migrated away first, to free memory

    __hash__ = object.__hash__  # faster than Enum's Python-level hash, which would run on every decision


class Move(NamedTuple):
    """An order to move `requests` running streams of `model` to worker `to`, so that their current worker can evict the model."""

    model: str
    requests: int
    to: str


class CachedPrompt(NamedTuple):
    """The `tokens` of a prompt that the chosen worker is expected not to prefill, and the seconds that this saves.

    The KV cache is in a slot, unless it `is_saved`: on the worker itself, or on `peer` if that is set.
    """

    tokens: int
    saved_s: float
    is_saved: bool = False
    peer: str = ""


@value
class Decision:
    """The scheduler's choice of worker for one request.

    - `decision_id`: the id under which the worker confirms the request's arrival; empty for a dry run.
    - `estimated_wait_s`: expected time until the request has a slot and its model is ready.
    - `view_age_s`: age of the worker report that the decision used.
    - `waited_for_load`: the request was queued in the scheduler until its model was loaded.
    - `moves`: migrations that must free memory first.
    - `spare_copies`: replicas that the worker should evict first, because they have replicas elsewhere or cost least.
    - `model`: if the request named a group, the model that was chosen. `has_fallback`: the group has another to try.
    - `cache_peer`: a worker to copy the conversation's KV cache from, or empty.
    - `worker_peer_address`: the worker's address inside its private network, or empty.
    - `short_context_tokens`: the model's context on this worker if another's may be longer, else 0.
    - `replica`: the number of the chosen replica, if the worker has or gets several of the model, else 0.
    """

    decision_id: str
    request_id: str
    worker_id: str
    worker_address: str
    action: Action
    estimated_wait_s: float
    reason: str
    view_age_s: float
    policy: str
    waited_for_load: bool = False
    moves: tuple[Move, ...] = ()
    spare_copies: tuple[Replica, ...] = ()
    model: str = ""
    has_fallback: bool = False
    cache_peer: str = ""
    worker_peer_address: str = ""
    short_context_tokens: int = 0
    replica: int = 0


@value
class Cost:
    """The price of placing a request on a worker, in seconds.

    The request itself waits `queue_s` for a slot (beyond the load), `load_s` for the rest of the model load, `memory_s` for free memory,
    and `first_token_s` for its prefill. Other requests wait `eviction_s` because models are evicted and slots idle during the load, and
    `crowding_s` because a newly loaded model competes for this worker's slots, is too short there, or delays its sleepers.
    `cost/work.py` describes the remaining terms.

    `load_s` includes fetching the model's files and unloading evicted models. `first_token_s` includes loading a LoRA adapter.
    """

    queue_s: float
    load_s: float = 0.0
    memory_s: float = 0.0
    eviction_s: float = 0.0
    first_token_s: float = 0.0
    crowding_s: float = 0.0
    ahead_s: float = 0.0
    answer_s: float = 0.0
    batch_s: float = 0.0
    displacement_s: float = 0.0
    later_turns_s: float = 0.0
    reuse_s: float = 0.0  # a gain

    def with_load(self, queue_s: float, load_s: float, memory_s: float = 0.0, eviction_s: float = 0.0, crowding_s: float = 0.0) -> Cost:
        """Return this cost with the terms of a model load."""
        return Cost(
            queue_s,
            load_s,
            memory_s,
            eviction_s,
            self.first_token_s,
            crowding_s,
            self.ahead_s,
            self.answer_s,
            self.batch_s,
            self.displacement_s,
            self.later_turns_s,
            self.reuse_s,
        )

    @property
    def total_s(self) -> float:
        return self.start_s + self.running_s

    @property
    def own_s(self) -> float:
        """This request's expected time to first token on the worker. Unlike the total cost, it excludes delays caused to other requests."""
        return self.queue_s + self.load_s + self.memory_s + self.first_token_s + self.ahead_s

    @property
    def start_s(self) -> float:
        """The cost of getting the request started: its time to first token, and what a load costs others."""
        return self.queue_s + self.load_s + self.memory_s + self.eviction_s + self.first_token_s + self.crowding_s + self.ahead_s

    @property
    def running_s(self) -> float:
        """The rest of the total."""
        return self.answer_s + self.batch_s + self.displacement_s + self.later_turns_s - self.reuse_s

    @property
    def contention_s(self) -> float:
        """The part of the total that is due to the server's other work, and that an idle replica would avoid."""
        return self.ahead_s + self.batch_s + self.displacement_s
