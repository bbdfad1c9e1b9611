"""Build the worker and model rows of `roost top`. No IO."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from roost.cli.output.tables import listed_bytes, percent_text, size_text, stored_text, tier_parts
from roost.client.results import ClusterState, ModelSnapshot, WorkerSnapshot
from roost.cluster.memory.pool_use import PoolUse, gpu_names
from roost.cluster.models.replicas import labelled, replica_on
from roost.cluster.models.tier_use import TierUse, tier_uses
from roost.cluster.models.tiers import StorageTier, StoredModel
from roost.cluster.reach import describe_address, status_of
from roost.cluster.replica import ModelOrReplica, further_replicas, model_of
from roost.cluster.worker_state import CacheCounters, Liveness, ModelStatus

NO_COUNTS = CacheCounters()


class Cell(NamedTuple):
    """A table cell: its display text and its sort key."""

    text: str
    value: float | str


class TopRow(NamedTuple):
    """A table row. `cells` follow the column order; `details` are shown when the row is expanded."""

    name: str
    cells: tuple[Cell, ...]
    details: tuple[str, ...]
    is_unhealthy: bool = False


WORKER_COLUMNS = ("WORKER", "STATE", "SLOTS", "QUEUE", "GPU", "MEMORY", "REQ/S", "HITS", "MODELS")
MODEL_COLUMNS = ("MODEL", "READY", "LOADING", "ASLEEP", "RUNNING", "QUEUED", "SIZE", "FAILS")
GPU_COLUMNS = ("GPU", "UTIL", "USED", "BUDGET", "OTHERS", "MODELS")


class Activity(NamedTuple):
    """A worker's recent requests per second and cache hit rate. Negative values mean unknown."""

    rate_per_s: float = -1.0
    hit_rate: float = -1.0


def activity_between(before: ClusterState | None, after: ClusterState, seconds: float) -> Mapping[str, Activity]:
    """Compute each worker's request rate and cache hit rate between two cluster states, omitting new or restarted workers."""
    earlier = {} if before is None else {worker.state.node_id: worker.state for worker in before.workers}
    found: dict[str, Activity] = {}
    for worker in after.workers:
        state, previous = worker.state, earlier.get(worker.state.node_id)
        if previous is None or previous.epoch != state.epoch or seconds <= 0:
            continue
        now, then = state.cache or NO_COUNTS, previous.cache or NO_COUNTS
        requests = _requests(now) - _requests(then)
        found[state.node_id] = Activity(requests / seconds, (now.hits - then.hits) / requests if requests > 0 else -1.0)
    return found


def _requests(cache: CacheCounters) -> int:
    return cache.hits + cache.cold_starts + cache.joins


def worker_columns(state: ClusterState) -> tuple[str, ...]:
    """Return the columns of the worker table in `roost top`. There is a GPU column only if a worker reports GPU utilisation."""
    has_gpus = any(worker.measured_gpu_utilization is not None for worker in state.workers)
    return tuple(column for column in WORKER_COLUMNS if has_gpus or column != "GPU")


def worker_rows(state: ClusterState, activity: Mapping[str, Activity]) -> list[TopRow]:
    has_gpus = "GPU" in worker_columns(state)
    return [_worker_row(worker, activity.get(worker.state.node_id, Activity()), has_gpus=has_gpus) for worker in state.workers]


def _worker_row(worker: WorkerSnapshot, activity: Activity, *, has_gpus: bool) -> TopRow:
    state = worker.state
    liveness = "draining" if state.is_draining and worker.liveness.value == "live" else status_of(worker.liveness.value, state.reach)
    memory = state.memory_used_bytes / state.memory_capacity_bytes if state.memory_capacity_bytes else 0.0
    models = sorted(state.models.values(), key=lambda model: model.name)
    cells = (
        Cell(state.node_id, state.node_id),
        Cell(liveness, liveness),
        Cell(f"{state.busy_slots}/{state.slots}", state.busy_slots / state.slots),
        Cell(str(state.queue_depth), state.queue_depth),
        *((_percent(worker.measured_gpu_utilization),) if has_gpus else ()),
        _percent(memory),
        Cell("-" if activity.rate_per_s < 0 else f"{activity.rate_per_s:.1f}", activity.rate_per_s),
        Cell("-", -1.0) if activity.hit_rate < 0 else _percent(activity.hit_rate),
        _names(models),
    )
    address = state.reach_problem or describe_address(state.address, state.reach) or "no address"
    summary = f"{address} · last report {worker.age_s:.1f} s ago · {worker.reservations} reservations"
    tiers = (f"{label}: {names}" for label, names in _tier_lines(worker.tiers))
    details = (summary, *(_resident(label, each, gpu_names(state, each)) for label, each in labelled(state.models)), *tiers)
    return TopRow(state.node_id, cells, details, is_unhealthy=worker.liveness.value != "live")


def _tier_lines(uses: Sequence[TierUse]) -> list[tuple[str, str]]:
    """Return a label and the names for each tier, and for each place of sleepers' weights."""
    parts = [each for use in uses for each in tier_parts(use)]
    return [(f"{part.label} ({note})" if note else part.label, stored_text(part.models)) for part, note in parts]


def _percent(share: float | None) -> Cell:
    return Cell(percent_text(share), -1.0 if share is None else share)


def _names(models: Sequence[ModelStatus]) -> Cell:
    names = [f"{model.name}*{len(model.replicas)}" if len(model.replicas) > 1 else model.name for model in models]
    return Cell(" ".join(name if model.is_ready else f"({name})" for name, model in zip(names, models, strict=True)) or "-", len(models))


def _resident(label: str, model: ModelStatus, gpus: Sequence[str]) -> str:
    phase = "ready" if model.is_ready else f"ready in about {model.ready_in_s:.1f} s"
    pinned = ", pinned" if model.is_pinned else ""
    where = f", on {' '.join(gpus)}" if gpus else ""
    return f"{label}: {phase}{pinned}, {_memory_of(model)}, {model.in_flight} running, {model.queued} queued{where}"


def _memory_of(model: ModelStatus) -> str:
    footprint = model.footprint
    if footprint is None or not footprint.gpus:
        return size_text(model.size_bytes)
    in_ram = f" + {size_text(footprint.host_bytes)} RAM" if footprint.host_bytes else ""
    return f"{size_text(sum(footprint.gpu_sizes))}{in_ram}"


def gpu_rows(state: ClusterState, *, is_one_machine: bool = False) -> list[TopRow]:
    pools = [(worker, use, position) for worker in state.workers for position, use in enumerate(worker.pools)]
    return [_gpu_row(worker, use, position, is_one_machine=is_one_machine) for worker, use, position in pools if use.is_gpu]


def _gpu_row(worker: WorkerSnapshot, use: PoolUse, position: int, *, is_one_machine: bool) -> TopRow:
    pool, node_id = use.pool, worker.state.node_id
    order = f"{node_id} {position:02}"  # by name, gpu10 would come before gpu2
    here = [(*replica_on(status, position - 1), size_bytes) for status, size_bytes in use.models]
    asleep = [
        f"{model_of(name)}: asleep, {size_text(held.gpu_bytes)} here"
        for name, stored in worker.state.stored.items()
        if stored.tier is StorageTier.ASLEEP and (held := stored.footprint) is not None and held.gpu_bytes and position - 1 in held.cards
    ]
    cells = (
        Cell(pool.name if is_one_machine else f"{node_id} {pool.name}", order),
        _percent(pool.utilization),
        *(Cell(size_text(size_bytes), size_bytes) for size_bytes in (pool.used_bytes, pool.capacity_bytes, pool.other_bytes)),
        Cell(" ".join(label if status.is_ready else f"({label})" for label, status, _ in here) or "-", len(here)),
    )
    details = (
        f"{pool.device or 'unknown device'} · {size_text(pool.total_bytes)} in total",
        *(
            f"{label}: {size_text(size_bytes)} here, {status.in_flight} running, {status.queued} queued"
            for label, status, size_bytes in here
        ),
        *sorted(asleep),
    )
    return TopRow(order, cells, details, is_unhealthy=worker.liveness.value != "live")


def model_rows(state: ClusterState, *, is_one_machine: bool = False) -> list[TopRow]:
    return [_model_row(model, state.workers, is_one_machine=is_one_machine) for model in state.models]


def _model_row(snapshot: ModelSnapshot, workers: Sequence[WorkerSnapshot], *, is_one_machine: bool) -> TopRow:
    name = snapshot.model.name
    statuses = [status for worker in workers if (status := worker.state.models.get(name)) is not None]
    running, queued = sum(status.in_flight for status in statuses), sum(status.queued for status in statuses)
    stored: dict[ModelOrReplica, StoredModel] = {
        worker.state.node_id: model for worker in workers if (model := worker.state.stored.get(name)) and worker.liveness is Liveness.LIVE
    }
    queued += snapshot.queued
    size_bytes = listed_bytes(snapshot)
    cells = (
        Cell(name, name),
        *(Cell(str(count), count) for count in (snapshot.replicas, len(snapshot.loading_on), len(snapshot.asleep_on), running, queued)),
        Cell(size_text(size_bytes), size_bytes),
        Cell(str(len(snapshot.passed_over)), len(snapshot.passed_over)),
    )
    places = [
        f"ready on {', '.join(snapshot.ready_on) or 'no worker'}",
        f"loading on {', '.join(snapshot.loading_on) or 'no worker'}",
        *(f"{label} on {names}" for label, names in _tier_lines(tier_uses(stored))),
        *(f"fails on {each.worker_id}: {each.why}" for each in snapshot.passed_over),
    ]
    if is_one_machine:
        places = [label for label, _ in _tier_lines(tier_uses(stored))]
        places += [f"fails: {each.why}" for each in snapshot.passed_over]
    key = further_replicas(name)
    failed = [(each.state.node_id, each.state.failing[key].why) for each in workers if key in each.state.failing]
    places += [f"a replica has failed{'' if is_one_machine else f' on {node_id}'}: {why}" for node_id, why in failed]
    details = (
        f"engine {snapshot.model.engine}{', simulated' if snapshot.model.is_simulated else ''}",
        *((f"{'variant' if snapshot.model.is_variant else 'adapter'} of {snapshot.model.base}",) if snapshot.model.base else ()),
        *places,
    )
    return TopRow(name, cells, details, is_unhealthy=bool(snapshot.passed_over or failed))
