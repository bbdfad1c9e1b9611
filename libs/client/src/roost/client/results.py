"""The immutable result types of `RoostClient`. Times are in seconds, sizes in bytes."""

import enum
from dataclasses import dataclass, replace
from typing import Self

from roost.cluster.decision import Action, Move
from roost.cluster.memory.pool_use import PoolUse, measured_utilization, pool_uses
from roost.cluster.models.tier_use import TierUse, tier_uses
from roost.cluster.worker_state import CatalogueModel, Liveness, WorkerState


class Plane(enum.Enum):
    """Which kind of scheduler routed a request: the central coordinator, or a per-worker sidecar that learns cluster state by gossip."""

    UNKNOWN = "unknown"
    CENTRAL = "central"
    GOSSIP = "gossip"


@dataclass(frozen=True, slots=True)
class Decision:
    """The scheduler's choice of worker for a request. `estimated_wait_time` is in seconds.

    - `view_age_s`: the age in seconds of the scheduler's data on that worker.
    - `worker_address`: empty if the worker cannot be called.
    - `is_dry_run`: nothing was reserved or counted.
    - `moves`: if `action` is MIGRATE, the requests that first move to other workers.
    - `spare_copies`: models with enough replicas elsewhere, which the worker should evict first if it needs memory.
    - `model`: if the request named a group, the model that was chosen, else empty. `has_fallback`: the group has another to try.
    - `cache_peer`: a worker from which the chosen one should copy the conversation's KV cache, or empty.
    - `replica`: the number of the chosen replica, if the worker has or gets several of the model, else 0.
    - `short_context_tokens`: the model's context on this worker if another's may be longer, else 0.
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
    model: str = ""
    has_fallback: bool = False
    cache_peer: str = ""
    short_context_tokens: int = 0
    replica: int = 0

    def again(self, request_id: str) -> Self:
        """Copy this routing decision for a new request, so that a client can use the same worker while no scheduler is reachable.

        The copy's `decision_id` is empty.
        """
        return replace(
            self,
            action=Action.SERVE,
            estimated_wait_time=0.0,
            reason="no scheduler is responding, and this worker has served the model before",
            decision_id="",
            plane=Plane.UNKNOWN,
            request_id=request_id,
            policy="",
            waited_for_load=False,
            moves=(),
            spare_copies=(),
            has_fallback=False,
            cache_peer="",
            short_context_tokens=0,
            replica=0,
        )


@dataclass(frozen=True, slots=True)
class WorkerSnapshot:
    """The scheduler's view of one worker, `age_s` seconds old.

    `namesake_address` is the address of another live worker that was rejected for using the same name, or empty.
    """

    state: WorkerState
    liveness: Liveness
    age_s: float
    reservations: int
    namesake_address: str = ""

    @property
    def pools(self) -> tuple[PoolUse, ...]:
        """The memory use and loaded models of each memory pool: first host RAM, then each GPU. Empty for a worker without GPUs."""
        return pool_uses(self.state)

    @property
    def tiers(self) -> tuple[TierUse, ...]:
        """The worker's stored models, grouped by storage tier.

        The tiers are: still downloading, offloaded to host RAM, loaded as a LoRA adapter, and on disk.
        """
        return tier_uses(self.state.stored)

    @property
    def measured_gpu_utilization(self) -> float | None:
        """The mean utilisation of the worker's GPUs (0.0-1.0), or None if the worker has no GPU measurement."""
        return measured_utilization(self.state.gpu_source, self.state.gpu_utilization)


@dataclass(frozen=True, slots=True)
class PassedOverWorker:
    """A worker that the scheduler avoids for one model, because the model failed there.

    `retry_in_s` is the backoff left. It is 0.0 while one request tests whether the model works again.
    """

    worker_id: str
    why: str
    retry_in_s: float


@dataclass(frozen=True, slots=True)
class ModelSnapshot:
    """One model's status: the workers on which the model is ready, is loading, or is in backoff after a failure (`passed_over`)."""

    model: CatalogueModel
    ready_on: tuple[str, ...]
    loading_on: tuple[str, ...]
    passed_over: tuple[PassedOverWorker, ...] = ()
    background_queued: int = 0  # background requests that wait for it in the scheduler
    queued: int = 0  # the other requests that wait there
    further_replicas: int = 0  # that are ready, beyond one on each worker of `ready_on`
    asleep_on: tuple[str, ...] = ()

    @property
    def replicas(self) -> int:
        """How many replicas are ready."""
        return len(self.ready_on) + self.further_replicas

    @property
    def names(self) -> tuple[str, ...]:
        """The model's name, followed by its aliases."""
        return (self.model.name, *self.model.aliases)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The scheduler's view of the cluster. Counts are totals since the scheduler started. `cache_hit_rate` is 0.0-1.0."""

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

    @property
    def measured_gpu_utilization(self) -> float | None:
        """The mean GPU utilisation (0.0-1.0) of the live workers that have a GPU measurement, or None if no worker has one."""
        measured = [each.measured_gpu_utilization for each in self.workers if each.liveness is Liveness.LIVE]
        known = [each for each in measured if each is not None]
        return sum(known) / len(known) if known else None


class PlannedAction(enum.Enum):
    """The type of a rebalancing step: load a model on a worker, or move a model off a worker."""

    UNKNOWN = "unknown"
    LOAD = "load"
    MOVE = "move"  # migrate the model's requests to other workers, then unload it


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """One rebalancing step that the scheduler proposes: load a model on a worker, or move it off that worker.

    - `plan`: the name of the rebalancing rule that proposed the step.
    - `is_automatic`: whether the scheduler executes such steps by itself.
    - `elapsed_s`: how long the step took, or None unless it ran successfully.
    - `failure`: the error, if the step failed.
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
    """The scheduler's demand forecast for one model. `rate` is in requests per second; `idle_s` is the time since the last use.

    - `held_for_s`: how much longer the model's last loaded replica is worth keeping in memory; None while it is in use.
    - `loads_in_s`: the time until a prewarm (loading the model ahead of predicted demand) is worthwhile; None if it is not.
    - `prewarmed_used`, `prewarmed_wasted`: prewarms that did, and did not, get a request before eviction.
    - `min_copies`, `max_copies`: the catalogue's current replica limits; a maximum of 0 means unlimited.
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
    """One worker's result of a load or unload. `is_unchanged` means that there was nothing to do."""

    worker_id: str
    elapsed_s: float
    is_unchanged: bool
