"""The cluster snapshot that the console displays, and the interface that provides it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from roost.cluster.worker_state import CacheCounters, Liveness, WorkerState
from roost.console.traffic import TrafficSummary
from roost.v1 import scheduler_pb2

LAST_DECISIONS = 15  # recent requests to display


class ConsoleWorker(NamedTuple):
    """A worker's last reported state, `age_s` seconds old."""

    state: WorkerState
    liveness: Liveness
    age_s: float


class RecentRequest(NamedTuple):
    """One entry in the web console's list of recent requests.

    `at` is Unix time. `wait_s` is the estimated or measured time until the request starts. `costs` has each candidate worker's estimated
    cost in seconds, the chosen worker first. A rejected request has no worker.
    """

    at: float
    request_id: str
    model: str
    worker_id: str
    action: str
    wait_s: float
    reason: str
    costs: tuple[tuple[str, float], ...] = ()
    error: str = ""  # the message that its client got; only a gateway knows it


class SchedulingTotals(NamedTuple):
    """How many scheduling calls one scheduler has answered with a worker, and how many it has rejected, since it started."""

    placed: int
    rejected: int


@dataclass(frozen=True, slots=True)
class ConsoleSnapshot:
    """The cluster state that the web console displays, captured at Unix time `at` by the process named `title`.

    `waiting` counts the requests that have no worker yet. `counts` covers all workers' caches. `recent_requests` is newest first.
    Only a gateway measures `traffic`, and only a coordinator or sidecar counts `scheduling`.
    """

    title: str
    plane: str
    policy: str
    at: float
    workers: Sequence[ConsoleWorker]
    counts: CacheCounters
    waiting: int
    recent_requests: Sequence[RecentRequest]
    traffic: TrafficSummary | None = None
    scheduling: SchedulingTotals | None = None


class ConsoleSource(Protocol):
    """The interface through which the web console reads cluster state and routing decisions.

    To avoid blocking the event loop, each method only collects the data, and returns a function that does the slow formatting.
    """

    async def capture(self) -> Callable[[], ConsoleSnapshot]:
        """Capture the current state, and return a function that builds the snapshot. Raises RoostError."""
        ...

    async def explain(self, request_id: str) -> Callable[[], Sequence[scheduler_pb2.DecisionRecord]]:
        """Look up a request's logged routing decisions, and return a function that encodes them. Raises RoostError."""
        ...
