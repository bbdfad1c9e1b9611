"""Convert worker reports to and from JSON for the scheduler's replay log, omitting unchanged values.

Frequent records are stored as arrays (rows). Every key and position is explicit, here or in `roost.cluster.report_fields`, so reordering
Python fields cannot change the format. Add a new column at the end of its row, with a default for older files.
"""

from collections.abc import Iterable, Mapping, Sequence
from operator import index
from typing import Any, Final, cast

from roost.cluster.conversations import HeldConversation, HeldConversations, changes_between, check_conversation, with_changes
from roost.cluster.decision import Action
from roost.cluster.memory.pool_checks import check_footprint, check_pools
from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.cluster.models.replicas import all_replicas, by_model
from roost.cluster.models.tier_checks import check_rates, check_stored
from roost.cluster.models.tiers import NOTHING_STORED, PLAIN_SLEEPER, FetchRates, Sleeper, StorageTier, StoredModel, WeightsPlace
from roost.cluster.replica import ModelOrReplica, as_replica, from_wire_name, to_wire_name
from roost.cluster.report_fields import WIRE_NAMES, scalar_values
from roost.cluster.work import ModelWork, ServerSpeeds, TypicalRequest, checked
from roost.cluster.worker_state import (
    NOTHING_FAILS,
    AgentTasks,
    CacheCounters,
    CacheResult,
    CatalogueModel,
    DecisionOutcome,
    GpuSource,
    Liveness,
    ModelFailure,
    ModelPhase,
    ModelStatus,
    ModelTiming,
    PromptCacheMiss,
    PromptCacheUse,
    WorkerState,
)

Json = None | bool | int | float | str | Sequence["Json"] | Mapping[str, "Json"]
Fields = dict[str, Json]
Rows = Sequence[Sequence[Any]]

# What a missing key means in a worker's first report.
_BLANK: Final = WorkerState("blank", slots=1)


class EnumCodec[E]:
    """Convert between an enum's members and their stored strings, which are part of the file format and independent of Python names."""

    def __init__(self, members: Mapping[str, E]) -> None:
        self._members = dict(members)
        self._strings = {member: string for string, member in members.items()}

    def write(self, member: E) -> str:
        return self._strings[member]

    def read(self, stored: object) -> E:
        """Convert a string from the scheduler's replay log to its enum member. Raises ValueError for an unknown string."""
        if not isinstance(stored, str) or stored not in self._members:
            raise ValueError(f"{stored!r:.80} is not one of {', '.join(self._members)}")
        return self._members[stored]


ACTION: Final = EnumCodec({"serve": Action.SERVE, "cold_start": Action.COLD_START, "migrate": Action.MIGRATE})
CACHE_RESULT: Final = EnumCodec(
    {"hit": CacheResult.HIT, "cold_start": CacheResult.COLD_START, "join": CacheResult.JOIN, "refused": CacheResult.REFUSED}
)
GPU_SOURCE: Final = EnumCodec({"unknown": GpuSource.UNKNOWN, "nvml": GpuSource.NVML, "busy_slots": GpuSource.BUSY_SLOTS})
LIVENESS: Final = EnumCodec({"live": Liveness.LIVE, "suspect": Liveness.SUSPECT, "dead": Liveness.DEAD})
PHASE: Final = EnumCodec({"loading": ModelPhase.LOADING, "ready": ModelPhase.READY})
TIER: Final = EnumCodec(
    {
        "ready": StorageTier.READY,
        "asleep": StorageTier.ASLEEP,
        "going_to_sleep": StorageTier.GOING_TO_SLEEP,
        "disk": StorageTier.DISK,
        "fetching": StorageTier.FETCHING,
    }
)
WEIGHTS_PLACE: Final = EnumCodec({"ram": WeightsPlace.RAM, "page_cache": WeightsPlace.PAGE_CACHE, "disk": WeightsPlace.DISK})


def state_to_json(state: WorkerState, before: WorkerState | None) -> Fields:
    """Encode a worker's report as JSON, keeping only what changed since its previous report (`before`). Omits the catalogue."""
    known = before or _BLANK
    fields: Fields = {"node_id": state.node_id}
    scalars = zip(WIRE_NAMES, scalar_values(state), scalar_values(known), strict=True)
    fields.update({key: value for key, value, previous in scalars if value != previous})
    if not _is_same(state.models, known.models):
        fields["models"] = [
            (
                to_wire_name(each.replica.key),
                PHASE.write(each.phase),
                each.size_bytes,
                each.in_flight,
                each.queued,
                each.ready_in_s,
                each.is_pinned,
                each.max_parallel,
                *_optional_status_columns(each),
            )
            for each in all_replicas(state.models)
        ]
    if not _is_same(state.timings, known.timings):
        fields["timings"] = [(to_wire_name(name), *_timing_to_json(each)) for name, each in state.timings.items()]
    if state.gpu_source is not known.gpu_source:
        fields["gpu_source"] = GPU_SOURCE.write(state.gpu_source)
    if state.cache != known.cache:
        fields["cache"] = None if state.cache is None else counters_to_json(state.cache)
    if state.failing != known.failing:
        fields["failing"] = [(to_wire_name(name), *failing_to_json(each)) for name, each in state.failing.items()]
    if state.pools != known.pools:
        fields["pools"] = [
            (each.name, each.capacity_bytes, each.used_bytes, each.total_bytes, each.other_bytes, each.utilization, each.device)
            for each in state.pools
        ]
    if not _is_same(state.stored, known.stored):
        fields.update(_stored_to_json(state.stored, known.stored))
    if state.fetch_rates != known.fetch_rates:
        fields["fetch_rates"] = (state.fetch_rates.hub_bytes_per_s, state.fetch_rates.peer_bytes_per_s)
    fields.update(_conversations_to_json(state.conversations, known.conversations))
    if state.outcomes:
        fields["outcomes"] = outcomes_to_json(state.outcomes)
    return fields


def state_from_json(fields: Fields, before: WorkerState | None, catalogue: tuple[CatalogueModel, ...] | None) -> WorkerState:
    known = before or _BLANK
    scalars: dict[str, Any] = {key: fields.get(key, previous) for key, previous in zip(WIRE_NAMES, scalar_values(known), strict=True)}
    scalars["queue_by_priority"] = tuple(scalars["queue_by_priority"])
    cache = fields.get("cache")
    models = _models(fields["models"]) if "models" in fields else known.models
    pools = _pools(fields["pools"]) if "pools" in fields else known.pools
    stored = _stored_from_json(fields, known.stored)
    if models is not known.models or len(pools) != len(known.pools):
        _check_footprints(models.values(), "models.footprint", pools)
    if stored is not known.stored or len(pools) != len(known.pools):
        _check_footprints(stored.values(), "stored.footprint", pools)
    counters = None if cache is None else counters_from_json(cache)
    return WorkerState(
        node_id=cast("str", fields["node_id"]),
        **scalars,
        models=models,
        pools=pools,
        stored=stored,
        conversations=_conversations_from_json(fields, known.conversations),
        fetch_rates=_rates(fields["fetch_rates"]) if "fetch_rates" in fields else known.fetch_rates,
        timings=_timings(fields["timings"]) if "timings" in fields else known.timings,
        gpu_source=GPU_SOURCE.read(fields["gpu_source"]) if "gpu_source" in fields else known.gpu_source,
        catalogue=catalogue,
        outcomes=outcomes_from_json(fields.get("outcomes", ())),
        failing=_failing(fields["failing"]) if "failing" in fields else known.failing,
        cache=counters if "cache" in fields else known.cache,
    )


def columns(row: object, *defaults: object) -> Sequence[Any]:
    """Return a JSON array from the replay log, padded with defaults for the trailing items that older files lack."""
    if not isinstance(row, list | tuple):
        raise TypeError(f"{row!r:.80} is not a list")
    return (*row, *defaults[len(row) :])


def _optional_status_columns(status: ModelStatus) -> list[Json]:
    """Return the last columns of a status, without those at the end that have their defaults."""
    footprint = None if status.footprint is None else footprint_to_json(status.footprint)
    row = None
    if (tasks := status.tasks) is not None:
        row = tasks.announced, tasks.inferred, tasks.priority, tasks.reload_s, tasks.prefill_s, tasks.return_share
    work = None if status.work is None else tuple(status.work)
    groups: list[tuple[Json, ...]] = [
        (footprint,),
        (status.background, status.is_protected),
        (row,),
        (work,),
        (status.is_lone, status.overdue_s),
        (status.eviction_rank,),
    ]
    return _without_trailing_defaults(groups)


def _without_trailing_defaults(groups: list[tuple[Json, ...]]) -> list[Json]:
    while groups and not any(groups[-1]):
        groups.pop()
    return [column for group in groups for column in group]


def _models(rows: Json) -> Mapping[str, ModelStatus]:
    models = {}
    for row in cast("Rows", rows):
        *first, tasks, work, is_lone, overdue_s, rank = columns(
            row, "", "", 0, 0, 0, 0.0, False, 0, None, 0, False, None, None, False, 0.0, 0
        )
        name, phase, size_bytes, in_flight, queued, ready_in_s, is_pinned, max_parallel, footprint, background, is_protected = first
        replica = as_replica(from_wire_name(name))
        models[replica] = ModelStatus(
            name=replica.model,
            number=replica.number,
            phase=PHASE.read(phase),
            size_bytes=size_bytes,
            in_flight=in_flight,
            queued=queued,
            ready_in_s=ready_in_s,
            is_pinned=is_pinned,
            max_parallel=max_parallel,
            background=background,
            is_protected=is_protected,
            tasks=None if tasks is None else AgentTasks(*columns(tasks)),
            work=None if work is None else checked(ModelWork(*columns(work)), "models.work"),
            is_lone=is_lone,
            overdue_s=overdue_s,
            eviction_rank=index(rank),
            footprint=None if footprint is None else footprint_from_json(footprint),
        )
    return by_model(models.values())


def _pools(rows: Json) -> tuple[MemoryPool, ...]:
    pools = []
    for row in cast("Rows", rows):
        name, capacity, used, total, other, utilization, device = columns(row, "", 0, 0, 0, 0, None, "")
        pools.append(
            MemoryPool(
                name=str(name),
                capacity_bytes=index(capacity),
                used_bytes=index(used),
                total_bytes=index(total),
                other_bytes=index(other),
                utilization=None if utilization is None else float(utilization),
                device=str(device),
            )
        )
    check_pools(pools)
    return tuple(pools)


def _stored_to_json(stored: Mapping[ModelOrReplica, StoredModel], before: Mapping[ModelOrReplica, StoredModel]) -> Fields:
    """Encode for the replay log which models a worker has on disk or in sleep mode.

    Only the changes since `before` are written, with a bare name marking a removal. The full list is written if `before` is empty, or if
    the changes would not reproduce its order.
    """
    order = [name for name in before if name in stored] + [name for name in stored if name not in before]
    if not before or order != list(stored):
        return {"stored": [_stored_row(name, model) for name, model in stored.items()]}
    changed = [_stored_row(name, model) for name, model in stored.items() if model != before.get(name)]
    return {"stored_changes": [*changed, *((to_wire_name(name),) for name in before if name not in stored)]}


def _stored_row(name: ModelOrReplica, model: StoredModel) -> Json:
    row = to_wire_name(name), TIER.write(model.tier), model.size_bytes, model.done_bytes
    footprint = None if model.footprint is None else footprint_to_json(model.footprint)
    if model.sleeper != PLAIN_SLEEPER:
        return (*row, footprint, _sleeper_to_json(model.sleeper))
    return row if footprint is None else (*row, footprint)


def _sleeper_to_json(sleeper: Sleeper) -> Json:
    return (WEIGHTS_PLACE.write(sleeper.weights_in), sleeper.file_bytes, sleeper.is_parked, sleeper.can_move, sleeper.wake_s)


def _sleeper_from_json(row: object) -> Sleeper:
    place, file_bytes, is_parked, can_move, wake_s = columns(row)
    return Sleeper(WEIGHTS_PLACE.read(place), index(file_bytes), is_parked=bool(is_parked), can_move=bool(can_move), wake_s=wake_s)


def _stored_from_json(fields: Fields, before: Mapping[ModelOrReplica, StoredModel]) -> Mapping[ModelOrReplica, StoredModel]:
    """Parse the models that a worker has on disk or in sleep mode, from a state report in the replay log.

    `before` is the result for the worker's previous report, because the log may hold only changes. It is returned as is if nothing changed.
    """
    if "stored" not in fields and "stored_changes" not in fields:
        return before
    rows, stored = (fields["stored"], {}) if "stored" in fields else (fields["stored_changes"], dict(before))
    for row in cast("Rows", rows):
        name, tier, size_bytes, done_bytes, footprint, sleeper = columns(row, "", None, 0, 0, None, None)
        if tier is None:
            stored.pop(from_wire_name(name), None)
        else:
            footprint = None if footprint is None else footprint_from_json(footprint)
            sleeper = PLAIN_SLEEPER if sleeper is None else _sleeper_from_json(sleeper)
            model = StoredModel(TIER.read(tier), index(size_bytes), index(done_bytes), footprint, sleeper)
            stored[from_wire_name(name)] = check_stored(name, model)
    return stored or NOTHING_STORED


def _conversations_to_json(conversations: HeldConversations, before: HeldConversations) -> Fields:
    """Encode the changes since `before`. No decision depends on their order."""
    if conversations is before:
        return {}
    changed, removed = changes_between(before, conversations)
    rows = [(held.id, to_wire_name(held.model), *held[2:]) for held in changed]
    fields: Fields = {"conversations": rows, "removed_conversations": removed}
    return {key: value for key, value in fields.items() if value}


def _conversations_from_json(fields: Fields, before: HeldConversations) -> HeldConversations:
    changed = [_conversation(row) for row in columns(fields.get("conversations", ()))]
    removed = list(map(index, columns(fields.get("removed_conversations", ()))))
    return with_changes(before, changed, removed) if changed or removed else before


def _conversation(row: object) -> HeldConversation:
    key, model, tenant, prompt_bytes, marks, tokens, session, is_saved, evicted_bytes = columns(row)
    held = HeldConversation(
        id=index(key),
        model=from_wire_name(str(model)),
        tenant=index(tenant),
        prompt_bytes=index(prompt_bytes),
        marks=tuple(map(index, marks)),
        tokens=index(tokens),
        session=index(session),
        is_saved=bool(is_saved),
        evicted_bytes=index(evicted_bytes),
    )
    return check_conversation(held)


def _rates(row: Json) -> FetchRates:
    hub, peer = columns(row)
    return check_rates(FetchRates(hub_bytes_per_s=float(hub), peer_bytes_per_s=float(peer)))


def _check_footprints(models: Iterable[ModelStatus | StoredModel], field: str, pools: Sequence[MemoryPool]) -> None:
    for model in models:
        if model.footprint is not None:
            check_footprint(model.footprint, field, len(pools[1:]))


def footprint_to_json(footprint: Footprint) -> Json:
    row = (footprint.gpus, footprint.gpu_bytes, footprint.host_bytes, footprint.cards)
    return (*row, footprint.shares) if footprint.shares else row


def footprint_from_json(row: object) -> Footprint:
    gpus, gpu_bytes, host_bytes, cards, shares = columns(row, 0, 0, 0, (), ())
    return Footprint(index(gpus), index(gpu_bytes), index(host_bytes), tuple(map(index, cards)), tuple(map(index, shares)))


def _failing(rows: Json) -> Mapping[ModelOrReplica, ModelFailure]:
    return {from_wire_name(name): failing_from_json(row) for name, *row in cast("Rows", rows)} or NOTHING_FAILS


def failing_to_json(failing: ModelFailure) -> Sequence[Json]:
    return (failing.failed_loads, failing.lost_calls, failing.why, failing.may_be_healthy)


def failing_from_json(row: object) -> ModelFailure:
    failed_loads, lost_calls, why, may_be_healthy = columns(row, 0, 0, "", False)
    return ModelFailure(failed_loads=failed_loads, lost_calls=lost_calls, why=why, may_be_healthy=may_be_healthy)


def _timings(rows: Json) -> Mapping[ModelOrReplica, ModelTiming]:
    timings = {}
    for row in cast("Rows", rows):
        *first, speeds, typical, is_load_doubtful = columns(row, "", 0.0, 0.0, 0.0, 0, 0.0, 0.0, 0, False, 0, None, None, False)
        name, service_s, load_s, prompt_token_s, samples, wake_s, unload_s, kv_bytes, is_in_ram, checkpoint_tokens = first
        timings[from_wire_name(name)] = ModelTiming(
            service_time_s=service_s,
            load_time_s=load_s,
            prompt_token_s=prompt_token_s,
            service_samples=samples,
            wake_time_s=wake_s,
            unload_time_s=unload_s,
            kv_token_bytes=kv_bytes,
            keeps_kv_in_ram=is_in_ram,
            checkpoint_tokens=checkpoint_tokens,
            speeds=None if speeds is None else checked(ServerSpeeds(*columns(speeds)), "timings.speeds"),
            typical=None if typical is None else checked(TypicalRequest(*columns(typical)), "timings.typical"),
            is_load_doubtful=is_load_doubtful,
        )
    return timings


def _timing_to_json(timing: ModelTiming) -> tuple[Json, ...]:
    """Encode one model's measured load and request times as a JSON array, dropping trailing zeros but keeping at least 2 columns."""
    groups: list[tuple[Json, ...]] = [
        (timing.prompt_token_s,),
        (timing.service_samples,),
        (timing.wake_time_s, timing.unload_time_s),
        (timing.kv_token_bytes,),
        (timing.keeps_kv_in_ram,),
        (timing.checkpoint_tokens,),
        (timing.speeds and tuple(timing.speeds), timing.typical and tuple(timing.typical), timing.is_load_doubtful),
    ]
    return (timing.service_time_s, timing.load_time_s, *_without_trailing_defaults(groups))


def _is_same[K, V](one: Mapping[K, V], other: Mapping[K, V]) -> bool:
    """Return whether two mappings have the same items in the same order. Order matters because it affects floating-point sums."""
    return one is other or (one == other and list(one) == list(other))


def outcomes_to_json(outcomes: Sequence[DecisionOutcome]) -> Json:
    return [_outcome_to_json(each) for each in outcomes]


def _outcome_to_json(outcome: DecisionOutcome) -> Json:
    row = (outcome.decision_id, CACHE_RESULT.write(outcome.cache_result))
    use = outcome.prompt_cache
    if use is None:
        return row
    miss = () if use.miss is None else (use.miss.reason, use.miss.why, use.miss.tokens, use.miss.lost_s)
    return (*row, use.prompt_tokens, use.cached_tokens, *miss)


def outcomes_from_json(rows: Json) -> tuple[DecisionOutcome, ...]:
    return tuple(
        DecisionOutcome(name, CACHE_RESULT.read(result), _cache_use_from_json(*use) if use else None)
        for name, result, *use in cast("Rows", rows)
    )


def _cache_use_from_json(prompt_tokens: int, cached_tokens: int, *miss: Any) -> PromptCacheUse:
    return PromptCacheUse(prompt_tokens, cached_tokens, PromptCacheMiss(*miss) if miss else None)


def counters_to_json(counters: CacheCounters) -> Json:
    return (counters.hits, counters.cold_starts, counters.joins, counters.loads, counters.evictions)


def counters_from_json(row: Json) -> CacheCounters:
    hits, cold_starts, joins, loads, evictions = columns(row, 0, 0, 0, 0, 0)
    return CacheCounters(hits=hits, cold_starts=cold_starts, joins=joins, loads=loads, evictions=evictions)
