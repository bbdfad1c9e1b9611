"""What a process knows at one moment, as the console shows it, and who can be asked for it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from roost.cluster.worker_state import CacheCounters, Liveness, WorkerState
from roost.v1 import scheduler_pb2

LAST_DECISIONS = 15  # as many as people read


class ConsoleWorker(NamedTuple):
    """A worker as it was last heard of, `age_s` ago."""

    state: WorkerState
    liveness: Liveness
    age_s: float


class LatestRequest(NamedTuple):
    """One of the last requests. `at` is in seconds since the Unix epoch; `wait_s` until it runs, as expected or as it was.

    `prices` are the seconds that each worker that was weighed would have cost, the chosen one first. A refusal has no worker.
    """

    at: float
    request_id: str
    model: str
    worker_id: str
    action: str
    wait_s: float
    reason: str
    prices: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, slots=True)
class ConsoleSnapshot:
    """`who` looks, at `at` (seconds since the Unix epoch). `waiting` requests have no worker yet; `counts` are those of all caches.

    `told` has the latest first.
    """

    who: str
    plane: str
    policy: str
    at: float
    workers: Sequence[ConsoleWorker]
    counts: CacheCounters
    waiting: int
    told: Sequence[LatestRequest]


class ConsoleSource(Protocol):
    """Both are called in the event loop, and take no more than references there; what they return is called in another thread."""

    async def look(self) -> Callable[[], ConsoleSnapshot]:
        """All that is known now. Raises RoostError."""
        ...

    async def explain(self, request_id: str) -> Callable[[], Sequence[scheduler_pb2.DecisionRecord]]:
        """Every decision on that request that is remembered. Raises RoostError."""
        ...
