"""What a client gets back: immutable values in the cluster's own words. Times are in seconds, sizes in bytes."""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from typing import Self

from roost.cluster.worker_state import CacheResult, CatalogueModel, Liveness, WorkerState
from roost.flow.stream_events import (
    Accepted,
    Completed,
    Exactness,
    FinishReason,
    Phase,
    Progress,
    Resumed,
    ResumePolicy,
    Timings,
    Token,
    Usage,
)
from roost.placement.decision import Action, Move

__all__ = [
    "Accepted",
    "ClusterState",
    "Completed",
    "Decision",
    "Event",
    "Exactness",
    "FinishReason",
    "Generation",
    "ModelForecast",
    "ModelSnapshot",
    "Phase",
    "Plane",
    "PlannedAction",
    "PlannedStep",
    "Progress",
    "ResumePolicy",
    "Resumed",
    "Scheduled",
    "Timings",
    "Token",
    "Usage",
    "WorkerOutcome",
    "WorkerSnapshot",
]


class Plane(enum.Enum):
    """Who decided: the coordinator or a gossip sidecar."""

    UNKNOWN = "unknown"
    CENTRAL = "central"
    GOSSIP = "gossip"


@dataclass(frozen=True, slots=True)
class Decision:
    """Where a request should run. Fields are named as on the wire; `estimated_wait_time` and `view_age_s` are seconds.

    An empty `worker_address` is a worker that cannot be called. `is_dry_run`: this is where it would run; nothing was reserved or counted.
    `moves`: with MIGRATE, what goes on elsewhere first. `spare_copies`: what had best leave the worker for a load.
    """

    worker_id: str
    action: Action
    estimated_wait_time: float
    reason: str
    worker_address: str
    view_age_s: float
    decision_id: str
    plane: Plane
    request_id: str
    policy: str
    waited_for_load: bool = False
    is_dry_run: bool = False
    moves: tuple[Move, ...] = ()
    spare_copies: tuple[str, ...] = ()

    def again(self, request_id: str) -> Self:
        """For another request that no decider answers for: nobody has reserved or expects anything there."""
        return replace(
            self,
            action=Action.SERVE,
            estimated_wait_time=0.0,
            reason="no decider answers, and it has served the model before",
            decision_id="",
            plane=Plane.UNKNOWN,
            request_id=request_id,
            policy="",
            waited_for_load=False,
            moves=(),
            spare_copies=(),
        )


@dataclass(frozen=True, slots=True)
class Scheduled:
    """A worker was chosen. `attempt` counts from 1; `previous` says what went wrong before, empty on the first."""

    decision: Decision
    attempt: int
    previous: str = ""


Event = Scheduled | Accepted | Progress | Resumed | Token | Completed


@dataclass(frozen=True, slots=True)
class Generation:
    """A whole generation. `decisions` has one entry an attempt; the last one's worker made the text, or, where it was resumed, its end.

    `exactness`: whether the text reads as it would have without its `resumes`, and if not, why.
    """

    request_id: str
    text: str
    tokens: tuple[Token, ...]
    decisions: tuple[Decision, ...]
    usage: Usage
    timings: Timings
    cache: CacheResult | None
    finish_reason: FinishReason
    resumed: tuple[Resumed, ...] = ()
    resumes: int = 0
    exactness: Exactness = Exactness.UNKNOWN
    approximate_because: str = ""

    @property
    def worker_id(self) -> str:
        return self.decisions[-1].worker_id

    @property
    def attempts(self) -> int:
        return len(self.decisions)


@dataclass(frozen=True, slots=True)
class WorkerSnapshot:
    """One worker as the decider sees it; `age_s` is the age of that knowledge.

    `namesake_address`: where another living worker goes by its name, and is refused; empty where none does.
    """

    state: WorkerState
    liveness: Liveness
    age_s: float
    reservations: int
    namesake_address: str = ""


@dataclass(frozen=True, slots=True)
class PassedOverWorker:
    """A worker that gets no request for a model for now, because of what has failed there. `retry_in_s` is 0.0 where one tries it now."""

    worker_id: str
    why: str
    retry_in_s: float


@dataclass(frozen=True, slots=True)
class ModelSnapshot:
    """One model, and the live workers where it is ready or loading, and those that are passed over because it failed there."""

    model: CatalogueModel
    ready_on: tuple[str, ...]
    loading_on: tuple[str, ...]
    passed_over: tuple[PassedOverWorker, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """Every name by which requests may ask for it, its own first."""
        return (self.model.name, *self.model.aliases)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The decider's view and its totals. Counts are since it started; `cache_hit_rate` is 0.0-1.0."""

    cache_hit_rate: float
    total_requests: int
    active_workers: int
    average_gpu_utilization: float
    total_queue_depth: int
    workers: tuple[WorkerSnapshot, ...]
    models: tuple[ModelSnapshot, ...]
    cache_hits: int
    cold_starts: int
    joins: int
    policy: str
    plane: Plane
    version: int


class PlannedAction(enum.Enum):
    """What a plan would have a worker do with a model."""

    UNKNOWN = "unknown"
    LOAD = "load"
    MOVE = "move"  # its requests go on on other workers, and it leaves


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """What a plan would begin, and why. `is_automatic`: the decider does it by itself.

    `elapsed_s` of what was done, None where it was not; `failure` says why not, "" where it was not to be.
    """

    plan: str
    worker_id: str
    model: str
    action: PlannedAction
    reason: str
    is_automatic: bool
    elapsed_s: float | None = None
    failure: str = ""


@dataclass(frozen=True, slots=True)
class ModelForecast:
    """What a decider expects of a model. `rate` in requests a second; `idle_s`: nobody has used it for so long.

    `held_for_s`: its last copy is worth holding for so long from now on, None while it is in use. `loads_in_s`: a load ahead of the next
    request pays then, None where none does. Loads ahead were asked for before the copy went (`prewarmed_used`), or not. The catalogue says
    that there should be `min_copies` at least now, and `max_copies` at most (0: no bound).
    """

    model: str
    rate: float
    copies_wanted: int
    copies_held: int
    idle_s: float
    held_for_s: float | None
    loads_in_s: float | None
    prewarmed_used: int
    prewarmed_wasted: int
    min_copies: int = 0
    max_copies: int = 0


@dataclass(frozen=True, slots=True)
class WorkerOutcome:
    """What one worker did for a load or unload. `is_unchanged`: there was nothing to do."""

    worker_id: str
    elapsed_s: float
    is_unchanged: bool
