"""The scheduler's input: one request that needs a worker."""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from roost.cluster.errors import InvalidField, NoCapacity
from roost.cluster.names import check_model_name, check_priority, check_request_id
from roost.cluster.prefix import NO_TEXT, TextBytes, check_hashes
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
