"""The results of a run as immutable values: one record per request, and periodic samples of each worker.

Simulated runs and runs on real processes use the same records, so that one summary serves both.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

HIT: Final = "hit"  # the model was ready when the request reached the worker
COLD_START: Final = "cold_start"  # the request caused a load
JOIN: Final = "join"  # it waited for a load already under way
FAILED: Final = "failed"  # the request was lost after it started, or no scheduler was reachable
REFUSED: Final = "refused"  # the scheduler or the workers rejected the request
RESULTS: Final = (HIT, COLD_START, JOIN, FAILED, REFUSED)
SERVED: Final = (HIT, COLD_START, JOIN)


@dataclass(frozen=True, slots=True)
class RequestRecord:
    """One request as its client saw it. Times are in seconds, and 0.0 for a stage that the request did not reach.

    - `wait_s`: from arrival to the start of service.
    - `sojourn_s`: from arrival to the last token, or to the failure.
    - `queue_s`, `load_s`: the time spent on the worker waiting for a free slot, and for the model to load.
    - `worker`, `action`: the last routing decision, such as SERVE or COLD_START; "" if there was none.
    """

    request_id: int
    arrival_s: float
    model: str
    worker: str
    action: str
    result: str
    wait_s: float
    ttft_s: float
    sojourn_s: float
    attempts: int
    queue_s: float
    load_s: float

    @property
    def is_served(self) -> bool:
        return self.result in SERVED


@dataclass(frozen=True, slots=True)
class WorkerSample:
    """A sample of how busy one worker is. `gpu_utilization` (0.0-1.0) is the average since the previous sample."""

    at_s: float
    worker: str
    queue_depth: int
    busy_slots: int
    slots: int
    gpu_utilization: float


@dataclass(frozen=True, slots=True)
class RunRecord:
    """The results of one simulated or real run. `plane` is the scheduling mode: central, gossip or hybrid.

    `events` are (time, description) of faults and their detection. `requests` are in arrival order and `samples` in time order. `totals`
    holds counts and durations by name.
    """

    plane: str
    policy: str
    seed: int
    duration_s: float
    workers: tuple[str, ...]
    requests: tuple[RequestRecord, ...]
    samples: tuple[WorkerSample, ...] = ()
    events: tuple[tuple[float, str], ...] = ()
    totals: Mapping[str, float] = frozendict()
