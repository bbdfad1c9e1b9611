"""Convert the scheduler's state and decision records to protobuf, for `GetClusterState`, `WatchClusterState` and `ExplainDecision`."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Final, NamedTuple

from roost.cluster.errors import RoostError, UnknownModel, UnknownRequest
from roost.cluster.memory.pool_use import gpu_names
from roost.cluster.names import nearest_names
from roost.cluster.view import ClusterView, ResidentModel, WorkerEntry
from roost.cluster.worker_state import CatalogueModel
from roost.infra.codec.catalogue import catalogue_model_to_wire
from roost.infra.codec.decisions import decision_to_wire, request_to_wire
from roost.infra.codec.workers import CACHE_RESULTS, GPU_SOURCES, LIVENESSES, PHASES, cache_use_to_wire, state_to_wire
from roost.infra.errors import to_refusal
from roost.scheduler.decider import Decider
from roost.scheduler.explain.records import Considered, DecisionRecord
from roost.scheduler.placer import Placer
from roost.scheduler.state.failures import SkippedWorker
from roost.scheduler.statistics import PlacementStatistics
from roost.v1 import messages_pb2, scheduler_pb2

StateQuery = scheduler_pb2.GetClusterStateRequest
EVERYTHING: Final = StateQuery()


class SchedulerState(NamedTuple):
    """The scheduler data from which a GetClusterState response is built. `now` is the time on the scheduler's monotonic clock."""

    view: ClusterView
    placer: Placer
    now: float
    is_only_scheduler: bool
    background_queued: Mapping[str, int] = frozendict()  # by model


def cluster_state_to_wire(
    state: SchedulerState, plane: scheduler_pb2.Plane.ValueType, query: StateQuery = EVERYTHING
) -> scheduler_pb2.GetClusterStateResponse:
    """Encode the requested part of the state, with workers ordered by id and models by name. Raises UnknownModel."""
    view, placer, now, is_only_scheduler, _ = state
    models = {} if query.worker else _models(view, view.resolve_alias(query.model))
    if not (query.worker or query.model):
        models = _with_awaited(models, state)
    workers, has_more = _workers(view, query)
    totals, statistics, residency = view.totals(), placer.statistics if is_only_scheduler else _counted_by_workers(view), view.residency()
    return scheduler_pb2.GetClusterStateResponse(
        cache_hit_rate=statistics.cache_hit_rate,
        total_requests=statistics.total_requests,
        active_workers=totals.active_workers,
        average_gpu_utilization=totals.average_gpu_utilization,
        total_queue_depth=min(totals.total_queue_depth, 2**32 - 1),
        workers=[_worker_to_wire(view.entries[node_id], placer, view.name_conflicts.address_of(node_id, now), now) for node_id in workers],
        models=[_model_view_to_wire(model, residency.get(name, ResidentModel()), state) for name, model in models.items()],
        cache_hits=statistics.hits,
        cold_starts=statistics.cold_starts,
        joins=statistics.joins,
        policy=placer.policy,
        plane=plane,
        version=view.version,
        has_more_workers=has_more,
    )


def _with_awaited(models: Mapping[str, CatalogueModel], state: SchedulerState) -> Mapping[str, CatalogueModel]:
    """Add the models that requests wait for although no worker serves them, which are otherwise not listed."""
    awaited = (name for name in (*state.placer.demand.queued_by_model, *state.background_queued) if name not in models)
    unserved = {name: replace(model, cannot_run=True) for name in awaited if (model := state.view.model(name)) is not None}
    return dict(sorted({**models, **unserved}.items())) if unserved else models


def _models(view: ClusterView, name: str) -> Mapping[str, CatalogueModel]:
    catalogue = view.catalogue()
    if not name:
        return catalogue
    if name not in catalogue:
        raise UnknownModel(name, nearest_names(name, catalogue))
    return {name: catalogue[name]}


def _workers(view: ClusterView, query: StateQuery) -> tuple[Sequence[str], bool]:
    """Return the ids of the requested page of workers, and whether more follow."""
    if query.worker:
        return [query.worker] if query.worker in view.entries else [], False
    if query.models_only:
        return (), False
    residency_of_model = view.residency().get(view.resolve_alias(query.model), ResidentModel())
    candidates: Iterable[str] = {*residency_of_model.ready_on, *residency_of_model.loading_on} if query.model else view.entries
    names = sorted(name for name in candidates if name > query.after_worker)
    page = names[: query.max_workers or None]
    return page, len(page) < len(names)


def _counted_by_workers(view: ClusterView) -> PlacementStatistics:
    """Return cluster-wide request statistics from the workers' own counters, which include requests routed by other schedulers."""
    statistics = PlacementStatistics()
    statistics.set_counters(view.counters())
    return statistics


def _worker_to_wire(entry: WorkerEntry, placer: Placer, namesake_address: str, now: float) -> scheduler_pb2.WorkerView:
    return scheduler_pb2.WorkerView(
        report=state_to_wire(entry.state),
        liveness=LIVENESSES[entry.liveness],
        age_s=entry.age_s(now),
        reservations=placer.reserved(entry.node_id),
        namesake_address=namesake_address,
    )


def _model_view_to_wire(model: CatalogueModel, residency_of_model: ResidentModel, state: SchedulerState) -> scheduler_pb2.ModelView:
    return scheduler_pb2.ModelView(
        model=catalogue_model_to_wire(model),
        ready_on=residency_of_model.ready_on,
        further_replicas=residency_of_model.further_replicas,
        loading_on=residency_of_model.loading_on,
        asleep_on=sorted(state.view.storage.asleep.of(model.base if model.is_variant else model.name)),
        passed_over=[skipped_worker_to_wire(each, state.now) for each in state.placer.failures.failing_workers(model.name)],
        background_queued=state.background_queued.get(model.name, 0),
        queued=state.placer.demand.queued_by_model.get(model.name, 0),
    )


def skipped_worker_to_wire(skipped: SkippedWorker, now: float) -> scheduler_pb2.PassedOverWorker:
    return scheduler_pb2.PassedOverWorker(worker_id=skipped.node_id, why=skipped.why, retry_in_s=max(0.0, skipped.until - now))


def find_records(decider: Decider, request_id: str) -> tuple[DecisionRecord, ...]:
    """Return a request's logged routing decisions in order, or the most recent ones for an empty id. Raises UnknownRequest."""
    records = decider.records
    if not request_id:
        return () if records is None else records.last()
    found = () if records is None else records.of(request_id)
    if not found:
        raise UnknownRequest(request_id, 0 if records is None else records.capacity)
    return found


AddOutcomes = Callable[[Sequence[scheduler_pb2.DecisionRecord]], Awaitable[None]]
"""Completes one request's decisions with the outcomes that this scheduler has not been sent."""


def record_to_wire(record: DecisionRecord, plane: scheduler_pb2.Plane.ValueType, *, wall_offset_s: float) -> scheduler_pb2.DecisionRecord:
    """Encode a logged routing decision as protobuf. `wall_offset_s` is Unix time minus the scheduler's clock."""
    result = record.result
    is_rejected = isinstance(result, RoostError)
    return scheduler_pb2.DecisionRecord(
        decided_at=record.decided_at + wall_offset_s,
        request=request_to_wire(record.request),
        response=None if isinstance(result, RoostError) else decision_to_wire(result, plane),
        refusal=to_refusal(result) if isinstance(result, RoostError) else None,
        considered=() if is_rejected else [_considered(each, record) for each in record.considered],
        outcome=messages_pb2.CACHE_RESULT_UNSPECIFIED if record.outcome is None else CACHE_RESULTS[record.outcome],
        settled_after_s=0.0 if record.outcome is None else record.settled_at - record.decided_at,
        passed_over=[skipped_worker_to_wire(each, record.decided_at) for each in record.skipped],
        waited_s=record.waited_s,
        prompt_cache=None if record.prompt_cache is None else cache_use_to_wire(record.prompt_cache),
    )


def _considered(each: Considered, record: DecisionRecord) -> scheduler_pb2.ConsideredWorker:
    state = each.entry.state
    status = state.models.get(record.request.model)
    return scheduler_pb2.ConsideredWorker(
        worker_id=state.node_id,
        phase=messages_pb2.MODEL_PHASE_UNSPECIFIED if status is None else PHASES[status.phase],
        queue_depth=state.queue_depth,
        busy_slots=state.busy_slots,
        slots=state.slots,
        gpu_utilization=state.gpu_utilization,
        gpu_source=GPU_SOURCES[state.gpu_source],
        reserved=each.reserved,
        reserved_for_model=each.reserved_here,
        memory_used_bytes=state.memory_used_bytes,
        memory_capacity_bytes=state.memory_capacity_bytes,
        view_age_s=each.entry.age_s(record.decided_at),
        cost=None if each.cost is None else scheduler_pb2.DecisionCost(**asdict(each.cost)),
        tier=each.tier,
        replica=each.replica,
        gpus=gpu_names(state, status) if each.replica and status is not None else (),
    )
