"""Convert worker and model state to and from protobuf.

`*_from_wire` checks each list's length before reading it, and raises InvalidField with the proto field name. `*_to_wire` is deterministic.
"""

import math
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from roost.cluster.conversations import NO_CONVERSATIONS, HeldConversations
from roost.cluster.errors import InvalidField
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.models.tiers import NOTHING_STORED, UNMEASURED_RATES, FetchRates, StoredModel
from roost.cluster.names import MAX_REQUEST_ID, PRIORITIES, check_model_name
from roost.cluster.replica import MAX_REPLICAS_PER_WORKER, ModelOrReplica, from_wire_name, to_wire_name
from roost.cluster.report_fields import WIRE_NAMES, scalar_values, state_copier
from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest, checked
from roost.cluster.worker_state import (
    MAX_FAILING,
    MAX_OUTCOMES,
    MAX_RESIDENT_MODELS,
    NOTHING_FAILS,
    AgentTasks,
    CacheCounters,
    CacheResult,
    DecisionOutcome,
    GpuSource,
    Liveness,
    ModelFailure,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    PromptCacheMiss,
    PromptCacheUse,
    ReportDelta,
    WorkerState,
)
from roost.infra.codec.addresses import check_addresses
from roost.infra.codec.catalogue import catalogue_from_wire, catalogue_to_wire
from roost.infra.codec.conversations import read_conversations
from roost.infra.codec.lengths import bounded_list, check_length
from roost.infra.codec.memory_pools import footprint_from_wire, footprint_to_wire, pool_to_wire, pools_from_wire
from roost.infra.codec.storage import rates_from_wire, storage_to_wire, stored_from_wire
from roost.v1 import gossip_pb2, messages_pb2, scheduler_pb2

MAX_TIMINGS: Final = 256
MAX_MISS_TEXT: Final = 200
MAX_COUNT: Final = 2**32 - 1  # of a uint32; a server may report any number of tokens
# an IPv6 address has at least 2 colons

PHASES: Final[Mapping[ModelPhase, messages_pb2.ModelPhase.ValueType]] = {
    ModelPhase.LOADING: messages_pb2.MODEL_PHASE_LOADING,
    ModelPhase.READY: messages_pb2.MODEL_PHASE_READY,
}
GPU_SOURCES: Final[Mapping[GpuSource, messages_pb2.GpuSource.ValueType]] = {
    GpuSource.UNKNOWN: messages_pb2.GPU_SOURCE_UNSPECIFIED,
    GpuSource.NVML: messages_pb2.GPU_SOURCE_NVML,
    GpuSource.BUSY_SLOTS: messages_pb2.GPU_SOURCE_BUSY_SLOTS,
}
CACHE_RESULTS: Final[Mapping[CacheResult, messages_pb2.CacheResult.ValueType]] = {
    CacheResult.HIT: messages_pb2.CACHE_RESULT_HIT,
    CacheResult.COLD_START: messages_pb2.CACHE_RESULT_COLD_START,
    CacheResult.JOIN: messages_pb2.CACHE_RESULT_JOIN,
    CacheResult.REFUSED: messages_pb2.CACHE_RESULT_REFUSED,
}
LIVENESSES: Final[Mapping[Liveness, scheduler_pb2.Liveness.ValueType]] = {
    Liveness.LIVE: scheduler_pb2.LIVENESS_LIVE,
    Liveness.SUSPECT: scheduler_pb2.LIVENESS_SUSPECT,
    Liveness.DEAD: scheduler_pb2.LIVENESS_DEAD,
}
PHASE_OF: Final = {number: phase for phase, number in PHASES.items()}
GPU_SOURCE_OF: Final = {number: source for source, number in GPU_SOURCES.items()}
CACHE_RESULT_OF: Final = {number: result for result, number in CACHE_RESULTS.items()}


# --- models ---------------------------------------------------------------------------------------


def model_to_wire(status: ModelStatus) -> messages_pb2.ModelStatus:
    wire = messages_pb2.ModelStatus(
        name=status.name,
        phase=PHASES[status.phase],
        size_bytes=status.size_bytes,
        in_flight=status.in_flight,
        queued=status.queued,
        ready_in_s=status.ready_in_s,
        pinned=status.is_pinned,
        max_parallel=status.max_parallel,
        background=status.background,
        protected=status.is_protected,
        work=work_to_wire(status.work),
        lone=status.is_lone,
        overdue_s=status.overdue_s,
        eviction_rank=status.eviction_rank,
    )
    if status.footprint is not None:
        wire.footprint.CopyFrom(footprint_to_wire(status.footprint))
    if status.tasks is not None:
        wire.tasks.CopyFrom(tasks_to_wire(status.tasks))
    for replica in status.replicas:
        wire.replicas.append(model_to_wire(replica))
        wire.replicas[-1].replica = replica.number
    return wire


def tasks_to_wire(tasks: AgentTasks) -> messages_pb2.AgentTasks:
    return messages_pb2.AgentTasks(
        announced=tasks.announced,
        inferred=tasks.inferred,
        priority=tasks.priority,
        reload_s=tasks.reload_s,
        prefill_s=tasks.prefill_s,
        return_share=tasks.return_share,
    )


def _tasks_from_wire(wire: messages_pb2.AgentTasks) -> AgentTasks:
    return AgentTasks(wire.announced, wire.inferred, wire.priority, wire.reload_s, wire.prefill_s, wire.return_share)


def model_from_wire(wire: messages_pb2.ModelStatus, pool_count: int = 0) -> ModelStatus:
    """Decode the status of a loaded or loading model on a worker. Raises InvalidField.

    `pool_count` is the worker's number of GPUs plus 1 for host RAM. It is 0 without GPUs, and per-device memory use is then ignored.
    """
    replicas: tuple[ModelStatus, ...] = ()
    if wire.replicas:
        numbers = [each.replica for each in wire.replicas]
        if len(set(numbers)) < len(numbers) or not 1 <= min(numbers) <= max(numbers) <= MAX_REPLICAS_PER_WORKER:
            raise InvalidField("models.replicas", f"must have different numbers, each 1-{MAX_REPLICAS_PER_WORKER}")
        replicas = tuple([_status_from_wire(each, wire.name, each.replica, pool_count, ()) for each in wire.replicas])
    return _status_from_wire(wire, wire.name, 1, pool_count, replicas)


def _status_from_wire(
    wire: messages_pb2.ModelStatus, name: str, number: int, pool_count: int, replicas: tuple[ModelStatus, ...]
) -> ModelStatus:
    phase = PHASE_OF.get(wire.phase)
    if phase is None:
        raise InvalidField("models.phase", f"must be MODEL_PHASE_LOADING or MODEL_PHASE_READY (got {wire.phase} for {wire.name[:80]!r})")
    footprint = (
        footprint_from_wire(wire.footprint, "models.footprint", pool_count - 1) if pool_count and wire.HasField("footprint") else None
    )
    return ModelStatus(
        name,
        phase,
        wire.size_bytes,
        wire.in_flight,
        wire.queued,
        wire.ready_in_s,
        wire.pinned,
        wire.max_parallel,
        footprint,
        wire.background,
        wire.protected,
        _tasks_from_wire(wire.tasks) if wire.HasField("tasks") else None,
        work_from_wire(wire.work) if wire.HasField("work") else None,
        wire.lone,
        wire.overdue_s,
        replicas,
        number,
        wire.eviction_rank,
    )


# --- a worker's report ----------------------------------------------------------------------------


def state_to_wire(state: WorkerState) -> messages_pb2.WorkerLoadReport:
    """Encode a worker's state, with its models and timings ordered by name. Only `delta_to_wire` adds the conversations."""
    wire = common_fields_to_wire(state)
    wire.loaded_models.extend(state.ready_models)
    wire.models.extend([model_to_wire(state.models[name]) for name in sorted(state.models)])
    wire.timings.extend([timing_to_wire(name, state.timings[name]) for name in sorted(state.timings, key=to_wire_name)])
    if state.stored or state.fetch_rates != UNMEASURED_RATES:
        wire.storage.CopyFrom(storage_to_wire(state.stored, state.fetch_rates))
    return wire


def common_fields_to_wire(state: WorkerState) -> messages_pb2.WorkerLoadReport:
    """Encode the fields that every worker report has, whether full or incremental: all except models, timings and storage."""
    values = {name: value for name, value in zip(WIRE_NAMES.values(), scalar_values(state)) if value}  # noqa: B905  # `strict` is slow
    wire = messages_pb2.WorkerLoadReport(node_id=state.node_id, gpu_source=GPU_SOURCES[state.gpu_source], **values)
    if state.outcomes:
        wire.outcomes.extend([outcome_to_wire(each) for each in state.outcomes])
    if state.pools:
        wire.pools.extend([pool_to_wire(pool) for pool in state.pools])
    if state.failing:
        wire.failing.extend([_failing_to_wire(name, state.failing[name]) for name in sorted(state.failing, key=to_wire_name)])
    if state.catalogue is not None:
        wire.catalogue.CopyFrom(catalogue_to_wire(state.catalogue))
    if state.cache is not None:
        wire.cache.CopyFrom(counters_to_wire(state.cache))
    return wire


def state_from_wire(wire: messages_pb2.WorkerLoadReport, last_stored: Mapping[ModelOrReplica, StoredModel] = NOTHING_STORED) -> WorkerState:
    """Decode a worker's full state report. Raises InvalidField.

    `last_stored` is the previous report's table of stored models. The result shares that object if the table is unchanged.
    """
    if wire.base_sequence:
        raise InvalidField("base_sequence", "must be 0 here: a delta report must follow a full report on the same stream")
    if wire.removed_models or wire.removed_timings:
        raise InvalidField("removed_models" if wire.removed_models else "removed_timings", "must be empty in a full report")
    check_addresses(wire)
    pools = pools_from_wire(wire.pools) if wire.pools else ()
    stored, rates = NOTHING_STORED, UNMEASURED_RATES
    if wire.HasField("storage"):
        if wire.storage.removed_models:
            raise InvalidField("storage.removed_models", "must be empty in a full report")
        stored, rates = stored_from_wire(wire.storage, len(pools)), rates_from_wire(wire.storage.fetch_rates)
        stored = last_stored if stored == last_stored else stored
    return build_state(wire, _resident_from_wire(wire, len(pools)), timings_from_wire(wire), None, pools, stored, rates, NO_CONVERSATIONS)


_copy_scalars: Final = state_copier(
    *("models", "timings", "changes", "pools", "stored", "fetch_rates"),
    *("slots", "queue_by_priority", "gpu_source", "catalogue", "outcomes", "cache", "failing", "conversations"),
    renamed=WIRE_NAMES,
)


def build_state(  # noqa: PLR0913, PLR0917
    wire: messages_pb2.WorkerLoadReport,
    models: Mapping[str, ModelStatus],
    timings: Mapping[ModelOrReplica, ModelTiming],
    changes: ReportDelta | None,
    pools: tuple[MemoryPool, ...],
    stored: Mapping[ModelOrReplica, StoredModel],
    rates: FetchRates,
    last_conversations: HeldConversations,
) -> WorkerState:
    """Build a WorkerState from a worker's protobuf report and those of its fields that the caller has already decoded."""
    return _copy_scalars(
        wire,
        models,
        timings,
        changes,
        pools,
        stored,
        rates,
        wire.slots or 1,
        _depths_from_wire(wire),
        GPU_SOURCE_OF.get(wire.gpu_source, GpuSource.UNKNOWN),
        catalogue_from_wire(wire.catalogue) if wire.HasField("catalogue") else None,
        tuple([_outcome_from_wire(each) for each in bounded_list("outcomes", wire.outcomes, MAX_OUTCOMES)]) if wire.outcomes else (),
        counters_from_wire(wire.cache) if wire.HasField("cache") else None,
        _failing_from_wire(wire) if wire.failing else NOTHING_FAILS,
        read_conversations(wire, last_conversations),
    )


def _depths_from_wire(wire: messages_pb2.WorkerLoadReport) -> tuple[int, ...]:
    depths = tuple(bounded_list("queue_by_priority", wire.queue_by_priority, PRIORITIES))
    if depths and sum(depths) != wire.queue_depth:
        raise InvalidField("queue_by_priority", f"sums to {sum(depths)}, but queue_depth is {wire.queue_depth}")
    return depths


def _resident_from_wire(wire: messages_pb2.WorkerLoadReport, pool_count: int) -> Mapping[str, ModelStatus]:
    """Decode the models in a worker's memory. A minimal report lists only names, which become ready models of unknown size."""
    names, models = bounded_list("loaded_models", wire.loaded_models, MAX_RESIDENT_MODELS), models_from_wire(wire, pool_count)
    loaded = set(names)
    if len(loaded) != len(names):
        raise InvalidField("loaded_models", "names a model twice")
    if not models:
        return {check_model_name(name, "loaded_models"): ModelStatus(name, ModelPhase.READY) for name in names}
    if loaded and loaded != {name for name, status in models.items() if status.is_ready}:
        raise InvalidField("loaded_models", "must name the models that `models` lists as ready, or be empty")
    return models


def models_from_wire(wire: messages_pb2.WorkerLoadReport, pool_count: int) -> dict[str, ModelStatus]:
    """Decode the report's `models` field. Raises InvalidField."""
    models: dict[str, ModelStatus] = {}
    for each in bounded_list("models", wire.models, MAX_RESIDENT_MODELS):
        status = model_from_wire(each, pool_count)
        if status.name in models:
            raise InvalidField("models", "names a model twice")
        models[status.name] = status
    return models


def timings_from_wire(wire: messages_pb2.WorkerLoadReport) -> dict[ModelOrReplica, ModelTiming]:
    """Decode the measured timings per model in a worker's state report. Raises InvalidField."""
    timings: dict[ModelOrReplica, ModelTiming] = {}
    for each in bounded_list("timings", wire.timings, MAX_TIMINGS):
        name = from_wire_name(check_model_name(each.name, "timings.name"))
        if name in timings:
            raise InvalidField("timings", "names a model twice")
        timings[name] = timing_from_wire(each)
    return timings


def timing_from_wire(wire: messages_pb2.ModelTiming | gossip_pb2.TimingRecord) -> ModelTiming:
    """Decode a model's measured times, from a report or from a gossip record."""
    return ModelTiming(
        wire.service_time_s,
        wire.load_time_s,
        wire.prompt_token_s,
        wire.service_samples,
        wire.wake_time_s,
        wire.unload_time_s,
        wire.kv_token_bytes,
        wire.keeps_kv_in_ram,
        wire.checkpoint_tokens,
        speeds_from_wire(wire.speeds) if wire.HasField("speeds") else None,
        typical_from_wire(wire.typical) if wire.HasField("typical") else None,
        wire.load_doubtful,
    )


def timing_to_wire(name: ModelOrReplica, timing: ModelTiming) -> messages_pb2.ModelTiming:
    wire = messages_pb2.ModelTiming(
        name=to_wire_name(name),
        service_time_s=timing.service_time_s,
        load_time_s=timing.load_time_s,
        prompt_token_s=timing.prompt_token_s,
        service_samples=timing.service_samples,
        speeds=speeds_to_wire(timing.speeds),
        typical=typical_to_wire(timing.typical),
        load_doubtful=timing.is_load_doubtful,
    )
    if timing.unload_time_s or timing.wake_time_s:
        wire.wake_time_s, wire.unload_time_s = timing.wake_time_s, timing.unload_time_s
    if timing.kv_token_bytes:
        wire.kv_token_bytes = timing.kv_token_bytes
    if timing.keeps_kv_in_ram:
        wire.keeps_kv_in_ram = True
    if timing.checkpoint_tokens:
        wire.checkpoint_tokens = timing.checkpoint_tokens
    return wire


def _failing_to_wire(name: ModelOrReplica, failing: ModelFailure) -> messages_pb2.FailingModel:
    return messages_pb2.FailingModel(
        name=to_wire_name(name),
        failed_loads=failing.failed_loads,
        lost_calls=failing.lost_calls,
        why=failing.why,
        silent=failing.may_be_healthy,
    )


def _failing_from_wire(wire: messages_pb2.WorkerLoadReport) -> Mapping[ModelOrReplica, ModelFailure]:
    check_length("failing", len(wire.failing), MAX_FAILING)
    failing = {
        from_wire_name(check_model_name(each.name, "failing.name")): ModelFailure(each.failed_loads, each.lost_calls, each.why, each.silent)
        for each in wire.failing
    }
    if len(failing) != len(wire.failing):
        raise InvalidField("failing", "names a model twice")
    return MappingProxyType(failing)


def outcome_to_wire(outcome: DecisionOutcome) -> messages_pb2.DecisionOutcome:
    wire = messages_pb2.DecisionOutcome(decision_id=outcome.decision_id, cache_result=CACHE_RESULTS[outcome.cache_result])
    if outcome.prompt_cache is not None:
        wire.prompt_cache.CopyFrom(cache_use_to_wire(outcome.prompt_cache))
    return wire


def cache_use_to_wire(use: PromptCacheUse) -> messages_pb2.PromptCacheUse:
    wire = messages_pb2.PromptCacheUse(prompt_tokens=min(use.prompt_tokens, MAX_COUNT), cached_tokens=min(use.cached_tokens, MAX_COUNT))
    if (miss := use.miss) is not None:
        wire.miss.CopyFrom(messages_pb2.PromptCacheMiss(reason=miss.reason, why=miss.why, tokens=miss.tokens, lost_s=miss.lost_s))
    return wire


def cache_use_from_wire(wire: messages_pb2.PromptCacheUse) -> PromptCacheUse:
    """Read a use of the prompt cache. It is only shown, so values out of range are cut and reject no report."""
    if not wire.HasField("miss"):
        return PromptCacheUse(wire.prompt_tokens, wire.cached_tokens)
    lost_s = wire.miss.lost_s if 0 <= wire.miss.lost_s < math.inf else 0.0
    miss = PromptCacheMiss(wire.miss.reason[:MAX_MISS_TEXT], wire.miss.why[:MAX_MISS_TEXT], wire.miss.tokens, lost_s)
    return PromptCacheUse(wire.prompt_tokens, wire.cached_tokens, miss)


def _outcome_from_wire(wire: messages_pb2.DecisionOutcome) -> DecisionOutcome:
    if not 0 < len(wire.decision_id) <= MAX_REQUEST_ID:
        raise InvalidField("outcomes.decision_id", f"must have 1-{MAX_REQUEST_ID} characters (got {len(wire.decision_id)})")
    result = CACHE_RESULT_OF.get(wire.cache_result)
    if result is None:
        raise InvalidField("outcomes.cache_result", f"must be HIT, COLD_START, JOIN or REFUSED (got {wire.cache_result})")
    use = cache_use_from_wire(wire.prompt_cache) if wire.HasField("prompt_cache") else None
    return DecisionOutcome(wire.decision_id, result, use)


def counters_to_wire(cache: CacheCounters) -> messages_pb2.CacheCounters:
    return messages_pb2.CacheCounters(
        hits=cache.hits, cold_starts=cache.cold_starts, joins=cache.joins, loads=cache.loads, evictions=cache.evictions
    )


def counters_from_wire(wire: messages_pb2.CacheCounters) -> CacheCounters:
    return CacheCounters(wire.hits, wire.cold_starts, wire.joins, wire.loads, wire.evictions)


def work_to_wire(work: ModelWork | None) -> messages_pb2.ModelWork | None:
    if work is None:
        return None
    return messages_pb2.ModelWork(
        prefill_s=work.prefill_s,
        batch_tokens=work.batch_tokens,
        cache_tokens=work.cache_tokens,
        conversations=work.conversations,
        conversation_tokens=work.conversation_tokens,
        parallel_share=work.parallel_share,
        confirmed_wait_s=work.confirmed_wait_s,
    )


def work_from_wire(wire: messages_pb2.ModelWork) -> ModelWork:
    sizes = wire.batch_tokens, wire.cache_tokens, wire.conversations, wire.conversation_tokens
    work = ModelWork(wire.prefill_s, *sizes, wire.parallel_share, wire.confirmed_wait_s)
    return checked(work, "models.work")


def speeds_to_wire(speeds: ServerSpeeds | None) -> messages_pb2.ServerSpeeds | None:
    if speeds is None:
        return None
    return messages_pb2.ServerSpeeds(token_s=speeds.token_s, attend_s=speeds.attend_s, step_s=speeds.step_s, read_s=speeds.read_s)


def speeds_from_wire(wire: messages_pb2.ServerSpeeds) -> ServerSpeeds:
    return checked(ServerSpeeds(wire.token_s, wire.attend_s, wire.step_s, wire.read_s), "timings.speeds")


def typical_to_wire(typical: TypicalRequest | None) -> messages_pb2.TypicalRequest | None:
    if typical is None:
        return None
    return messages_pb2.TypicalRequest(
        requests=typical.requests,
        prompt_tokens=typical.prompt_tokens,
        new_tokens=typical.new_tokens,
        answer_tokens=typical.answer_tokens,
        return_share=typical.return_share,
        turn_tokens=typical.turn_tokens,
        token_bytes=typical.token_bytes,
    )


def typical_from_wire(wire: messages_pb2.TypicalRequest) -> TypicalRequest:
    lengths = wire.prompt_tokens, wire.new_tokens, wire.answer_tokens
    typical = TypicalRequest(wire.requests, *lengths, wire.return_share, wire.turn_tokens, wire.token_bytes)
    return checked(typical, "timings.typical")
