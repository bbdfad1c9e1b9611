"""The answer: where the request should run, and why."""

from __future__ import annotations

import enum
from typing import NamedTuple

from roost.cluster.values import value


class Action(enum.Enum):
    """What the chosen worker will do for the request."""

    SERVE = "serve"  # the model is ready there: a cache hit
    COLD_START = "cold_start"  # it is not, and will be loaded or is being loaded
    MIGRATE = "migrate"  # something is moved out of the way first

    __hash__ = object.__hash__  # Enum's own hashes the name in Python, and each decision is looked up by this


class Move(NamedTuple):
    """The requests of a model that run on the chosen worker, and the one where they go on; then the model leaves."""

    model: str
    requests: int
    to: str


@value
class Decision:
    """One placement. `estimated_wait_s` is the expected time until the request starts to run (its slot and its model ready).

    `decision_id` names the reservation it made, empty where it was only asked for, as a preview; `view_age_s` is the age of what was known
    of the worker. `waited_for_load`: the request waited in the decider until its model was ready somewhere. `moves`: what makes way first.
    `spare_copies`: what had best leave the worker for its load, because others have it, too.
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
    spare_copies: tuple[str, ...] = ()


@value
class Cost:
    """Seconds. The request's own wait, but for `eviction_s` and `crowding_s`: those are what others are expected to wait because of it.

    `queue_s` for a slot, beyond the load; `load_s` for the model, whole or what is left of it; `memory_s` for memory to load it into;
    `eviction_s` for whoever asks next for what is put out, and for all lines while its slots stand idle; `crowding_s` for whoever asks for
    the model while one load takes, behind the requests of the models that are there, or waits there for a load that ends before this
    request does; `first_token_s` from the slot to the first token.
    """

    queue_s: float
    load_s: float = 0.0
    memory_s: float = 0.0
    eviction_s: float = 0.0
    first_token_s: float = 0.0
    crowding_s: float = 0.0

    @property
    def total_s(self) -> float:
        return self.queue_s + self.load_s + self.memory_s + self.eviction_s + self.first_token_s + self.crowding_s

    @property
    def own_s(self) -> float:
        """Until this request's own first token."""
        return self.queue_s + self.load_s + self.memory_s + self.first_token_s
