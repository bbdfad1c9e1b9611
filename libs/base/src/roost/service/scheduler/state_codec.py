"""Convert the scheduler's state to protobuf for `GetClusterState` and `WatchClusterState`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from roost.cluster.errors import UnknownModel
from roost.cluster.names import nearest_names
from roost.cluster.view import ClusterView, ResidentModel, WorkerEntry
from roost.cluster.worker_state import CatalogueModel
from roost.placement.placer import Placer
from roost.placement.state.failures import SkippedWorker
from roost.placement.statistics import PlacementStatistics
from roost.service.codec.workers import LIVENESSES, catalogue_model_to_wire, state_to_wire
from roost.service.scheduler.knowledge import SchedulerState
from roost.v1 import scheduler_pb2

StateQuery = scheduler_pb2.GetClusterStateRequest
EVERYTHING: Final = StateQuery()


def cluster_state_to_wire(
    state: SchedulerState, plane: scheduler_pb2.Plane.ValueType, query: StateQuery = EVERYTHING
) -> scheduler_pb2.GetClusterStateResponse:
    """Encode the requested part of the state, with workers ordered by id and models by name. Raises UnknownModel."""
    view, placer, now, is_only_scheduler = state
    models = {} if query.worker else _models(view, view.resolve_alias(query.model))
    workers, has_more = _workers(view, query)
    totals, statistics, residency = view.totals(), placer.statistics if is_only_scheduler else _counted_by_workers(view), view.residency()
    return scheduler_pb2.GetClusterStateResponse(
        cache_hit_rate=statistics.cache_hit_rate,
        total_requests=statistics.total_requests,
        active_workers=totals.active_workers,
        average_gpu_utilization=totals.average_gpu_utilization,
        total_queue_depth=min(totals.total_queue_depth, 2**32 - 1),
        workers=[_worker_to_wire(view.entries[node_id], placer, view.name_conflicts.address_of(node_id, now), now) for node_id in workers],
        models=[
            _model_view_to_wire(model, residency.get(name, ResidentModel()), placer.failures.failing_workers(name), now)
            for name, model in models.items()
        ],
        cache_hits=statistics.hits,
        cold_starts=statistics.cold_starts,
        joins=statistics.joins,
        policy=placer.policy,
        plane=plane,
        version=view.version,
        has_more_workers=has_more,
    )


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
    """Return cluster-wide statistics from the workers' counters, which cover all schedulers."""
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


def _model_view_to_wire(
    model: CatalogueModel, residency_of_model: ResidentModel, skipped: Iterable[SkippedWorker], now: float
) -> scheduler_pb2.ModelView:
    return scheduler_pb2.ModelView(
        model=catalogue_model_to_wire(model),
        ready_on=residency_of_model.ready_on,
        loading_on=residency_of_model.loading_on,
        passed_over=[skipped_worker_to_wire(each, now) for each in skipped],
    )


def skipped_worker_to_wire(skipped: SkippedWorker, now: float) -> scheduler_pb2.PassedOverWorker:
    return scheduler_pb2.PassedOverWorker(worker_id=skipped.node_id, why=skipped.why, retry_in_s=max(0.0, skipped.until - now))
