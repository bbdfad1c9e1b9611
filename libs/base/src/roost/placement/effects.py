"""What whoever drives a decider must do for it now. Values, in the order in which they are to be done."""

from __future__ import annotations

import enum
from typing import NamedTuple

from roost.cluster.errors import RoostError
from roost.cluster.victims import BY_ITS_OWN_ORDER, Victims
from roost.placement.decision import Decision
from roost.placement.queueing.model_queue import Ticket


class AnswerEffect(NamedTuple):
    """Tell whoever holds the ticket. Each ticket is answered once, unless it was given up."""

    ticket: Ticket
    result: Decision | RoostError


class LoadEffect(NamedTuple):
    """Have the worker load the model, with no request that goes there. Nothing is lost if it cannot: requests go where there is room.

    `why` is for an operator, as it reads after what is loaded where.
    """

    node_id: str
    model: str
    why: str = ""
    leaving: Victims = BY_ITS_OWN_ORDER


class MigrateEffect(NamedTuple):
    """Have the worker hand the requests of a model over to others, and put it out. `why` as of a load."""

    node_id: str
    model: str
    why: str = ""


class RerouteEffect(NamedTuple):
    """Have the worker hand so many of the requests that wait there for a model on to others, those first that it would serve first. `why`
    as of a load.
    """

    node_id: str
    model: str
    why: str
    requests: int


class LivenessEffect(enum.Enum):
    """What befell a worker."""

    JOINED = "joined"  # never seen before
    RESTARTED = "restarted"  # a later life of a known worker
    RETURNED = "returned"  # it was suspect or dead
    SUSPECTED = "suspected"  # its stream broke, it is silent, or somebody says so
    DIED = "died"
    LEFT = "left"  # it said goodbye
    FORGOTTEN = "forgotten"


class ChangedEffect(NamedTuple):
    """Something befell a worker. `silent_s`: how long nothing was heard of it, where that is why; else 0.0."""

    node_id: str
    life: LivenessEffect
    silent_s: float = 0.0


Errand = LoadEffect | MigrateEffect | RerouteEffect
"""What a worker is told to do."""
Effect = AnswerEffect | Errand | ChangedEffect
