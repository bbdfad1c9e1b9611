"""Output of --json. Field names are stable, and every field is always present."""

from dataclasses import asdict

from roost.cli.runner import Json
from roost.client.results import ClusterState, Decision, ModelSnapshot, PlannedStep, WorkerOutcome, WorkerSnapshot
from roost.cluster.memory.pool_use import PoolUse, gpu_names
from roost.cluster.models.replicas import replicas_of
from roost.cluster.models.tiers import StorageTier, StoredModel
from roost.cluster.values import attributes
from roost.cluster.worker_state import CacheCounters, CacheResult, ModelStatus, WorkerState
from roost.flow.stream_events import Resumed
lazy from roost.gateway.text_client import Generation


def decision_json(decision: Decision) -> dict[str, Json]:
    """Convert a scheduling decision to JSON, with the field names of the ScheduleResponse proto and enum names without prefixes."""
    return {
        "worker_id": decision.worker_id,
        "action": decision.action.name,
        **attributes(decision, "estimated_wait_time", "reason", "worker_address", "view_age_s", "decision_id"),
        "plane": decision.plane.name,
        **attributes(decision, "request_id", "policy", "waited_for_load"),
        "dry_run": decision.is_dry_run,
    }


def cache_json(cache: CacheResult | None) -> str:
    """Return a request's model cache result: "hit", "cold_start", "join" (it waited for a load in progress) or "unknown"."""
    return cache.value if cache is not None else "unknown"


def generation_json(generation: Generation) -> dict[str, Json]:
    last = generation.decisions[-1]
    return {
        "text": generation.text,
        "tokens": [{"index": token.index, "text": token.text} for token in generation.tokens],
        "worker_id": generation.worker_id,
        "action": last.action.name,
        "reason": last.reason,
        "cache": cache_json(generation.cache),
        "attempts": generation.attempts,
        "usage": {"prompt_tokens": generation.usage.prompt_tokens, "completion_tokens": generation.usage.completion_tokens},
        "timings": asdict(generation.timings),
        "request_id": generation.request_id,
        "finish_reason": generation.finish_reason.value,
        "resumes": generation.resumes,
        "exactness": generation.exactness.value,
        "approximate_because": generation.approximate_because,
        "resumed": [resumed_json(resumed) for resumed in generation.resumed],
        "decisions": [decision_json(decision) for decision in generation.decisions],
    }


def resumed_json(resumed: Resumed) -> dict[str, Json]:
    return {**asdict(resumed), "exactness": resumed.exactness.value}


def worker_json(worker: WorkerSnapshot) -> dict[str, Json]:
    state = worker.state
    cache = state.cache or CacheCounters()
    return {
        "node_id": state.node_id,
        "liveness": worker.liveness.value,
        "age_s": worker.age_s,
        "loaded_models": list(state.ready_models),
        "queue_depth": state.queue_depth,
        "gpu_utilization": state.gpu_utilization,
        "gpu_source": state.gpu_source.value,
        **attributes(state, "gpu_state", "gpu_names", "gpu_problem", "address", "reach", "reach_problem", "slots", "busy_slots"),
        **attributes(state, "readiness", "readiness_problem"),
        "draining": state.is_draining,
        "memory_capacity_bytes": state.memory_capacity_bytes,
        "memory_used_bytes": state.memory_used_bytes,
        **attributes(state, "shared_ram_id", "shared_ram_bytes"),
        "models": [
            {
                "name": model.name,
                **_status_json(state, model),
                "replicas": [{"replica": each.number, **_status_json(state, each)} for each in replicas_of(model)],
            }
            for model in sorted(state.models.values(), key=lambda model: model.name)
        ],
        "pools": [_pool_json(use) for use in worker.pools],
        "stored": [
            {"name": name, "tier": use.label, **attributes(model, "size_bytes", "done_bytes"), **_sleeper_json(model)}
            for use in worker.tiers
            for name, model in use.models.items()
        ],
        "fetch_rates": attributes(state.fetch_rates, "hub_bytes_per_s", "peer_bytes_per_s"),
        "queue_by_priority": list(state.queue_by_priority),
        "reservations": worker.reservations,
        "cache": asdict(cache),
        "epoch": state.epoch,
        "sequence": state.sequence,
    }


def _sleeper_json(model: StoredModel) -> dict[str, Json]:
    if model.tier is not StorageTier.ASLEEP:
        return {}
    return {"weights_in": model.sleeper.weights_in.value, **attributes(model.sleeper, "file_bytes", "is_parked", "can_move", "wake_s")}


def _status_json(state: WorkerState, status: ModelStatus) -> dict[str, Json]:
    return {
        "phase": status.phase.value,
        **attributes(status, "size_bytes", "in_flight", "queued", "ready_in_s"),
        "pinned": status.is_pinned,
        "gpus": list(gpu_names(state, status)),
    }


def _pool_json(use: PoolUse) -> dict[str, Json]:
    return {
        **attributes(use.pool, "name", "device", "capacity_bytes", "used_bytes", "total_bytes", "other_bytes", "utilization"),
        "models": [{"name": status.name, "size_bytes": size_bytes} for status, size_bytes in use.models],
    }


def model_json(snapshot: ModelSnapshot) -> dict[str, Json]:
    return {
        "name": snapshot.model.name,
        "aliases": list(snapshot.model.aliases),
        "engine": snapshot.model.engine,
        "size_bytes": snapshot.model.size_bytes,
        "simulated": snapshot.model.is_simulated,
        **attributes(snapshot.model, "context_tokens", "base", "download_bytes", "cannot_run", "file_bytes"),
        **({} if snapshot.model.group is None else {"group": list(snapshot.model.group.models)}),
        "ready_on": list(snapshot.ready_on),
        "loading_on": list(snapshot.loading_on),
        "asleep_on": list(snapshot.asleep_on),
        "passed_over": [asdict(each) for each in snapshot.passed_over],
        **attributes(snapshot, "background_queued", "queued"),
    }


def state_json(state: ClusterState) -> dict[str, Json]:
    return {
        **attributes(
            state, "cache_hit_rate", "total_requests", "active_workers", "average_gpu_utilization", "total_queue_depth", "cache_hits"
        ),
        **attributes(state, "measured_gpu_utilization", "cold_starts", "joins", "policy"),
        "plane": state.plane.name,
        "version": state.version,
        "workers": [worker_json(worker) for worker in state.workers],
        "models": [model_json(model) for model in state.models],
    }


def planned_json(step: PlannedStep) -> dict[str, Json]:
    return {**asdict(step), "action": step.action.value}


def outcomes_json(model: str, outcomes: tuple[WorkerOutcome, ...]) -> dict[str, Json]:
    return {
        "model": model,
        "outcomes": [
            {"worker_id": outcome.worker_id, "elapsed_s": outcome.elapsed_s, "unchanged": outcome.is_unchanged} for outcome in outcomes
        ],
    }
