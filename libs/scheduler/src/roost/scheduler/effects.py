"""The actions (effects) that the IO-free scheduler returns for its caller to perform, in order."""

import enum
from typing import NamedTuple

from roost.cluster.decision import Decision
from roost.cluster.errors import RoostError
from roost.cluster.memory.victims import NO_PREFERRED_VICTIMS, Victims
from roost.cluster.replica import ModelOrReplica
from roost.scheduler.queueing.model_queue import Ticket


class ResultEffect(NamedTuple):
    """Deliver a decision or error to the caller of a queued request. Emitted once per queued request, unless it was cancelled."""

    ticket: Ticket
    result: Decision | RoostError


class LoadEffect(NamedTuple):
    """Order a worker to load a model ahead of any request. Best effort: requests are still placed if the load fails.

    `why` is the reason shown to operators; `victims` lists the models to evict first.
    """

    node_id: str
    model: ModelOrReplica
    why: str = ""
    victims: Victims = NO_PREFERRED_VICTIMS


class MigrateEffect(NamedTuple):
    """Order a worker to migrate a model's running streams and then evict the model. `why` is shown to operators."""

    node_id: str
    model: ModelOrReplica
    why: str = ""


class RerouteEffect(NamedTuple):
    """A command for a worker to give up `requests` queued requests for a model, to be routed elsewhere. `why` is shown to operators."""

    node_id: str
    model: ModelOrReplica
    why: str
    requests: int


class ReadAheadEffect(NamedTuple):
    """Tell a worker which model it is likely to load next, so that it can read the files into its page cache."""

    node_id: str
    model: str
    why: str = ""


class LivenessEffect(enum.Enum):
    """A notification that a worker joined or left the cluster, or that its health status changed."""

    JOINED = "joined"  # never seen before
    RESTARTED = "restarted"  # a known worker with a newer epoch
    RETURNED = "returned"  # live again after being suspect or dead
    SUSPECTED = "suspected"  # its stream broke, its reports stopped, or the failure detector suspects it
    DIED = "died"
    LEFT = "left"  # it shut down gracefully
    FORGOTTEN = "forgotten"


class WorkerChangedEffect(NamedTuple):
    """A notification that a worker joined, left or changed health. After a timeout, `silent_s` is the time since its last report."""

    node_id: str
    change: LivenessEffect
    silent_s: float = 0.0


CommandEffect = LoadEffect | MigrateEffect | RerouteEffect | ReadAheadEffect
"""A command to send to a worker."""
Effect = ResultEffect | CommandEffect | WorkerChangedEffect
