"""The scheduler's decision records, as returned by `RoostClient.explain`."""

from dataclasses import dataclass

from roost.client.codec import decision_from_wire, skipped_worker_from_wire
from roost.client.results import Decision, PassedOverWorker
from roost.cluster.decision import Cost
from roost.cluster.memory.pool_use import measured_utilization
from roost.cluster.values import copy_as
from roost.cluster.worker_state import CacheResult, GpuSource, ModelPhase, PromptCacheUse
from roost.infra.codec.workers import CACHE_RESULT_OF, GPU_SOURCE_OF, PHASE_OF, cache_use_from_wire
from roost.v1 import scheduler_pb2


@dataclass(frozen=True, slots=True)
class ConsideredWorker:
    """A candidate worker's state at the moment when the scheduler routed a request.

    - `phase`: whether the requested model was loading or ready on this worker; None if it was absent.
    - `cost`: the worker's routing score, if computed.
    - `tier`: where the model's weights were: "ready" (loaded), "asleep" (in host RAM), "disk", "fetching" (downloading), "peer" (on another
      worker) or "hub". Empty if unknown.
    - `replica`, `gpus`: if the worker has or would get several replicas of the model, the one that the queue, slots and cost are of.
    """

    worker_id: str
    phase: ModelPhase | None
    queue_depth: int
    busy_slots: int
    slots: int
    gpu_utilization: float
    reserved: int
    reserved_for_model: int
    memory_used_bytes: int
    memory_capacity_bytes: int
    view_age_s: float
    cost: Cost | None
    gpu_source: GpuSource = GpuSource.UNKNOWN
    tier: str = ""
    replica: int = 0
    gpus: tuple[str, ...] = ()

    @property
    def measured_gpu_utilization(self) -> float | None:
        """The worker's GPU utilisation (0.0-1.0), or None if the worker has no GPU measurement."""
        return measured_utilization(self.gpu_source, self.gpu_utilization)


@dataclass(frozen=True, slots=True)
class ExplainedDecision:
    """One scheduling decision, or a rejection (`decision` is None and `refusal` holds the message).

    - `decided_at`: Unix time in seconds.
    - `considered`: the candidate workers, the chosen one first.
    - `outcome`: the model cache hit or miss, or None until the worker reports. `settled_after_s` is how long that report took.
    - `passed_over`: workers that were skipped because the model had failed there.
    - `waited_s`: the time that the request had spent in the scheduler's queue.
    - `asked_priority`: the requested priority, if the limit of `tenant` lowered it to `priority`.
    - `prompt_cache`: how much of a long prompt was cached, once the request has ended. None if that is unknown.
    """

    decided_at: float
    request_id: str
    model: str
    priority: int
    deadline_s: float
    excluded: tuple[str, ...]
    decision: Decision | None
    refusal: str
    refusal_reason: str
    considered: tuple[ConsideredWorker, ...]
    outcome: CacheResult | None
    settled_after_s: float
    passed_over: tuple[PassedOverWorker, ...] = ()
    waited_s: float = 0.0
    tenant: str = ""
    asked_priority: int = 0
    is_background: bool = False
    prompt_cache: PromptCacheUse | None = None


def explained_from_wire(wire: scheduler_pb2.DecisionRecord) -> ExplainedDecision:
    return ExplainedDecision(
        decided_at=wire.decided_at,
        request_id=wire.request.request_id,
        model=wire.request.model_required,
        priority=wire.request.priority,
        deadline_s=wire.request.deadline_s,
        excluded=tuple(wire.request.excluded_workers),
        decision=decision_from_wire(wire.response) if wire.HasField("response") else None,
        refusal=wire.refusal.message,
        refusal_reason=wire.refusal.reason,
        considered=tuple(map(_considered, wire.considered)),
        outcome=CACHE_RESULT_OF.get(wire.outcome),
        settled_after_s=wire.settled_after_s,
        passed_over=tuple(map(skipped_worker_from_wire, wire.passed_over)),
        waited_s=wire.waited_s,
        tenant=wire.request.tenant,
        asked_priority=wire.request.asked_priority,
        is_background=wire.request.background,
        prompt_cache=cache_use_from_wire(wire.prompt_cache) if wire.HasField("prompt_cache") else None,
    )


def _considered(wire: scheduler_pb2.ConsideredWorker) -> ConsideredWorker:
    cost = copy_as(Cost, wire.cost) if wire.HasField("cost") else None
    return copy_as(
        ConsideredWorker,
        wire,
        gpus=tuple(wire.gpus),
        phase=PHASE_OF.get(wire.phase),
        cost=cost,
        gpu_source=GPU_SOURCE_OF.get(wire.gpu_source, GpuSource.UNKNOWN),
    )
