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
