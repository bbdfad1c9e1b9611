"""The scheduler's output: the chosen worker, the reason and the cost."""

import enum
from typing import NamedTuple

from roost.cluster.replica import Replica
from roost.cluster.values import value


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
    `crowding_s` because a newly loaded model competes for this worker's slots, or is too short there.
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
