"""Choose the workers for an administrator's explicit request to load a model."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from roost.cluster.errors import InvalidField, ModelLoadFailed, ModelTooLarge, NoWorkers, WorkerUnreachable
from roost.cluster.models.replicas import all_replicas, replicas_of
from roost.cluster.models.tiers import StorageTier
from roost.cluster.names import check_model_name, check_worker_name
from roost.cluster.reach import REMEDY
from roost.cluster.replica import Replica
from roost.cluster.tracking.stored_models import has_adapter_loaded, replicas_in, tier_on, with_sleepers_evicted
from roost.cluster.tracking.worker_memory import (
    empty_memory,
    has_gpu_for,
    has_lost_gpu_for,
    holding_of,
    pinned_ram_bytes,
    unusable_memory,
    unused_memory,
)
from roost.cluster.view import ClusterView, WorkerEntry, fits
from roost.scheduler.rejections import lost_gpu_rejection, size_errors

MAX_REPLICAS = 1_000  # each replica takes one command, and all are sent concurrently
_NEAREST_FIRST = tuple(StorageTier)


@dataclass(frozen=True, slots=True)
class LoadRequest:
    """A request to have `replicas` replicas of `model` ready, all on `worker_id` if it is set. Raises InvalidField."""

    model: str
    replicas: int = 1
    worker_id: str = ""
    is_pinned: bool = False

    def __post_init__(self) -> None:
        check_model_name(self.model)
        if not 1 <= self.replicas <= MAX_REPLICAS:
            raise InvalidField("replicas", f"must be 1-{MAX_REPLICAS} (got {self.replicas})")
        if self.worker_id:
            check_worker_name(self.worker_id, "worker_id")


@dataclass(frozen=True, slots=True)
class LoadTargets:
    """The workers chosen for an explicit request to load a model: those that need no change, and those that must load. Sorted by name.

    `replicas` names what to load on each worker that is to have several.
    """

    unchanged: tuple[str, ...]
    to_load: tuple[str, ...]
    replicas: Mapping[str, tuple[Replica, ...]] = field(default_factory=dict)


def load_targets(view: ClusterView, request: LoadRequest, reserved: Callable[[str], int], can_reach: Callable[[str], bool]) -> LoadTargets:
    """Choose the workers on which to load a model. Prefer those that have it loaded, then the fastest to load, then the least busy.

    A worker gets further replicas only once each has one.
    A LoRA adapter goes where its base model would, among the workers that offer the adapter.

    `reserved(worker)` returns how many requests are on their way to the worker; `can_reach(worker)` returns whether it can be sent
    commands. Raises UnknownModel, UnknownWorker, ModelTooLarge, ModelLoadFailed, NoWorkers or WorkerUnreachable.
    """
    view.check_known(request.model)
    base = view.base_of(request.model)
    if request.worker_id and (problem := view.entry(request.worker_id).state.reach_problem):
        raise WorkerUnreachable(request.worker_id, f"{problem}; {REMEDY}")
    if request.worker_id and request.replicas == 1:
        return _single_target(view.entry(request.worker_id), request, base)
    available = [entry for entry in _allowed(view, request) if entry.is_available and not view.is_imitated_on(entry, request.model)]
    offering = [entry for entry in available if base == request.model or view.model_on(entry, request.model) is not None]
    ready = [entry for entry in offering if entry.state.has_ready(base)]
    others = [entry for entry in offering if not entry.state.has_ready(base)]
    able = [entry for entry in others if can_reach(entry.node_id) and view.can_load(entry.node_id, base)]
    ready.sort(key=lambda entry: (not _is_satisfied(entry, request, base), entry.node_id))
    able.sort(key=lambda entry: _load_preference(view, entry, base, reserved(entry.node_id)))
    able = _within_shared_ram(view, base, ready, able)
    ranked = ready + able
    capacities = {entry.node_id: _most_replicas(view, entry, request.model) if can_reach(entry.node_id) else 1 for entry in ranked}
    if sum(capacities.values()) < request.replicas:
        further = sum(capacities.values()) - len(ranked)
        raise _too_few_workers_error(view, request, ready=len(ready), able=len(able), further=further, available=available)
    known = view.model(base)
    if known is not None and request.replicas > len(ranked) and 0 < known.max_copies < request.replicas:
        raise NoWorkers(f"{request.replicas} replicas of {request.model} were requested, but its max_copies is {known.max_copies}")
    if any(has_gpu_for(entry, base) for entry in ranked):
        ranked.sort(key=lambda entry: has_lost_gpu_for(entry, base))
    chosen = ranked[: request.replicas]
    turns = sorted([(turn, at, entry.node_id) for at, entry in enumerate(chosen) for turn in range(capacities[entry.node_id])])
    counts = Counter([node_id for _, _, node_id in turns[: request.replicas]])
    replicas = {entry.node_id: _replicas_to_load(entry, request, counts[entry.node_id]) for entry in chosen if counts[entry.node_id] > 1}
    unchanged = {entry.node_id for entry in chosen if _is_satisfied(entry, request, base) and not replicas.get(entry.node_id)}
    return LoadTargets(
        unchanged=tuple(sorted(unchanged)),
        to_load=tuple(sorted(entry.node_id for entry in chosen if entry.node_id not in unchanged)),
        replicas=replicas,
    )


def unsized_gpu_workers(view: ClusterView, request: LoadRequest) -> list[str]:
    """Return the workers with several GPUs that must download a model before they can say how many replicas they hold."""
    names = []
    for entry in _allowed(view, request) if request.replicas > 1 else ():
        known = view.model_on(entry, request.model)
        if known is None or known.can_replicate or known.base or len(entry.state.pools) <= 2 or not entry.is_available:
            continue
        tier = tier_on(entry.state, request.model, known, is_on_peer=False)
        if tier in (StorageTier.HUB, StorageTier.FETCHING) and view.can_load(entry.node_id, request.model):
            names.append(entry.node_id)
    return sorted(names)[: request.replicas]


def _allowed(view: ClusterView, request: LoadRequest) -> list[WorkerEntry]:
    return [view.entry(request.worker_id)] if request.worker_id else list(view.entries.values())


def _most_replicas(view: ClusterView, entry: WorkerEntry, model: str) -> int:
    """Count the replicas of the model that a worker could hold beside other models' pins. It is known to be able to hold one."""
    known, state = view.model_on(entry, model), entry.state
    if known is None or not known.can_replicate or not state.pools:
        return 1
    free = empty_memory(state)
    for status in all_replicas(state.models):
        if status.is_pinned and status.name != model:
            free.give(holding_of(status), -1)
    count, taken = 0, tuple[int, ...]()
    while cards := free.gpus_for(holding_of(known).avoiding(taken)):
        free.give(holding_of(known).on(cards), -1)
        count += 1
        taken += cards
    held = state.models.get(model)
    return max(1, count, 0 if held is None else len(held.replicas))


def _replicas_to_load(entry: WorkerEntry, request: LoadRequest, count: int) -> tuple[Replica, ...]:
    """Return the replicas to load so that a worker has `count`."""
    status = entry.state.models.get(request.model)
    present = () if status is None else replicas_of(status)
    done = [each.number for each in present if each.is_ready and (each.is_pinned or not request.is_pinned)]
    numbers = dict.fromkeys([*done, *[each.number for each in present], *range(1, count + 1)])
    return tuple([Replica(request.model, number) for number in list(numbers)[len(done) : count]])


def _within_shared_ram(view: ClusterView, model: str, ready: list[WorkerEntry], able: list[WorkerEntry]) -> list[WorkerEntry]:
    """Leave out those of `able` whose shared RAM cannot hold another replica beside its pinned models."""
    used_bytes: Counter[str] = Counter()
    for entry in view.entries.values():
        used_bytes[entry.state.shared_ram_id] += pinned_ram_bytes(entry.state) if entry.is_available else 0
    for entry in ready:
        status = entry.state.models[model]
        used_bytes[entry.state.shared_ram_id] += 0 if status.is_pinned else holding_of(status).host_bytes
    fitting = []
    for entry in able:
        ram_id, known = entry.state.shared_ram_id, view.model_on(entry, model)
        used_bytes[ram_id] += 0 if known is None else holding_of(known).host_bytes
        if not ram_id or used_bytes[ram_id] <= entry.state.shared_ram_bytes:
            fitting.append(entry)
    return fitting


def _single_target(entry: WorkerEntry, request: LoadRequest, base: str) -> LoadTargets:
    is_done = entry.is_available and _is_satisfied(entry, request, base)
    return LoadTargets((entry.node_id,), ()) if is_done else LoadTargets((), (entry.node_id,))


def _is_satisfied(entry: WorkerEntry, request: LoadRequest, base: str) -> bool:
    if base != request.model and not has_adapter_loaded(entry.state, request.model):
        return False
    status = entry.state.models.get(base)
    return status is not None and status.is_ready and (status.is_pinned or not request.is_pinned)


def _load_preference(view: ClusterView, entry: WorkerEntry, model: str, reserved: int) -> tuple[bool, int, float, int, str]:
    """Rank a worker for a model load: prefer a load in progress, then faster access to the weights, less traffic, more free memory."""
    state = with_sleepers_evicted(entry.state, replicas_in(entry.state, StorageTier.ASLEEP))
    tier = tier_on(state, model, view.model_on(entry, model), is_on_peer=False)  # a peer copy is open to all workers or to none
    requests = state.queue_depth + state.busy_slots + reserved
    free_bytes = state.memory_capacity_bytes - state.memory_used_bytes - unusable_memory(entry)
    if state.pools and (known := view.model_on(entry, model)) is not None and not unused_memory(state).has_space_for(holding_of(known)):
        free_bytes = 0  # what is free is in the wrong pools
    is_loading = model in state.models and tier is not StorageTier.FETCHING
    return (not is_loading, _NEAREST_FIRST.index(tier), requests / state.slots, -free_bytes, state.node_id)


def _too_few_workers_error(
    view: ClusterView, request: LoadRequest, *, ready: int, able: int, further: int, available: list[WorkerEntry]
) -> ModelTooLarge | ModelLoadFailed | NoWorkers:
    errors = size_errors(view, available, request.model)
    if errors and errors[0] is not None and None not in errors:
        return lost_gpu_rejection(view, available, request.model) or errors[0]
    known = view.model(request.model)
    capacities = [entry.state.memory_capacity_bytes for entry in available]
    if known is not None and capacities and not any(fits(known.size_bytes, capacity) for capacity in capacities):
        return ModelTooLarge(request.model, known.size_bytes, max(capacities))
    requested = f"{request.replicas} replicas of {request.model} were requested"
    most = ready + able + further
    if request.worker_id:
        limit = "" if further else _limit_on_gpus(view, available, request)
        return NoWorkers(f"{requested}, but {request.worker_id} can hold {most} now{limit}")
    if further:
        return NoWorkers(f"{requested}, but the workers' GPUs hold at most {most}")
    return NoWorkers(
        f"{request.model} was requested on {request.replicas} worker(s): {ready} of {len(available)} available worker(s) have it ready and "
        f"{able} more can load it{_limit_on_gpus(view, available, request)}"
    )


def _limit_on_gpus(view: ClusterView, available: list[WorkerEntry], request: LoadRequest) -> str:
    """Return a sentence on why the first worker with several GPUs holds no further replica, or ""."""
    for entry in available if request.replicas > 1 else ():
        known = view.model_on(entry, request.model)
        if known is None or len(entry.state.pools) <= 2:
            continue
        if not known.can_replicate:
            return ". A worker runs it only once, because it is on the CPU, or its entry fixes a port, a container name or its GPUs"
        pinned = sorted([name for name, status in entry.state.models.items() if status.is_pinned and name != request.model])
        if pinned:
            return f". Pins take its GPUs ({', '.join(pinned)}); free some with `roost unpin`"
        return ". A worker's GPUs hold it only once"
    return ""
