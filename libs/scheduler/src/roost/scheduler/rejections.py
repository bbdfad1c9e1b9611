"""Build the error for a request that no worker can take, with enough detail to decide whether to retry."""

from collections.abc import Iterable, Sequence
from typing import Final

from roost.cluster.decision import PlacementRequest
from roost.cluster.errors import LoadWillBeRetried, ModelLoadFailed, ModelNotOffered, ModelTooLarge, NoWorkers
from roost.cluster.gpu_status import GPU_LOST, lost_gpu_error
from roost.cluster.plurals import count_text
from roost.cluster.reach import REMEDY
from roost.cluster.tracking.worker_memory import holding_of, too_large_for
from roost.cluster.view import ClusterView, WorkerEntry
from roost.cluster.worker_state import Liveness, WorkerState
from roost.scheduler.state.failures import SkippedWorker, earliest_retry_s
from roost.scheduler.state.fleet import Fleet

MAX_NAMED_PINS: Final = 12
MIN_RETRY_S: Final = 0.1  # minimum retry hint, used while another request is probing the worker


class WorkersStarting(NoWorkers):
    """A retryable error just after scheduler startup: not all workers have reported yet, and one may already have the model loaded."""

    def __init__(self, within_s: float) -> None:
        super().__init__("some workers have not reported yet, and one of them may have the model", within_s)


class NeedsOperator(NoWorkers):
    """Every worker that could hold the model has pinned too much, or reports but cannot be called. Only an operator can change that."""


def rejection_for(
    view: ClusterView, fleet: Fleet, request: PlacementRequest, skipped: Sequence[SkippedWorker], now: float
) -> NoWorkers | ModelTooLarge | ModelLoadFailed:
    """Build the error that explains why no worker can take the request.

    It is ModelTooLarge if the model fits on no known worker, and ModelLoadFailed if it has failed to load wherever it fits. Otherwise it
    is NoWorkers, which counts the workers that are dead, draining and so on. `skipped` lists the workers in failure backoff; the client is
    told to retry when the first backoff ends.
    """
    if not view.entries:
        return NoWorkers("no worker is known yet")
    excluded = {node_id for node_id in request.excluded if fleet.get(node_id) is not None}
    failing = {each.node_id for each in skipped}
    left = [member.entry for group in fleet.groups() for member in group.members if member.node_id not in excluded]
    unable = [entry for entry in left if entry.node_id not in failing]
    errors = size_errors(view, unable, request.model)
    small = [error for error in errors if error is not None]
    pinned = len(errors) - len(small)
    if small and not pinned and not failing and not _could_be_loaded(view, request):
        return lost_gpu_rejection(view, unable, request.model) or small[0]
    counts = view.counts()
    short = excluded.intersection(request.lacking_adapter, fleet.contexts.of(request.model).shorter)
    unreachable = _unreachable(view)
    causes = {
        "dead": counts[Liveness.DEAD],
        "suspect": counts[Liveness.SUSPECT] - len(unreachable),
        f"that no gateway can call ({unreachable[0].node_id}: {unreachable[0].reach_problem})" if unreachable else "": len(unreachable),
        "draining": len(fleet.draining()),
        "excluded": len(excluded - request.lacking_adapter),
        "with too short a context": len(short),
        f"without {request.adapter} in its catalogue" if request.adapter else f"with only a simulated {request.model}": len(
            (excluded & request.lacking_adapter) - short
        ),
        f"in backoff after failures of {request.model}": len(failing),
        f"with too little memory for {request.model}": len(small),
        f"with too much memory pinned to load {request.model}": pinned,
        f"without {request.model} in its catalogue": len(unable) - len(errors),
    }
    known = len(view.entries)
    summary = ", ".join(f"{count} {cause}" for cause, count in causes.items() if count)
    why = f"{count_text(known, 'worker')} known: {summary}"
    for_operator = ""
    if pinned and not _could_be_loaded(view, request) and (pins := _name_pins(view, fleet, unable, request.model)):
        for_operator = f"too much memory is pinned to load {request.model} ({pins}); free some with `roost unpin`"
    elif unreachable and (cut_off := _only_unreachable(view, request)):
        for_operator = f"{cut_off.node_id} has {request.model}, but no gateway can call it: {cut_off.reach_problem}; {REMEDY}"
    if for_operator and not skipped:
        return NeedsOperator(for_operator)
    if len(unable) == known and not errors:
        return _not_offered(request.model, why, known)
    if not skipped:
        return NoWorkers(why)
    is_final = not pinned and not _could_be_loaded(view, request)
    return _in_backoff(request.model, skipped, why, now, names_worker=known > 1, is_final=is_final)


def _unreachable(view: ClusterView) -> list[WorkerState]:
    """Return the workers that report, but that no gateway can call."""
    if not view.counts()[Liveness.SUSPECT]:
        return []
    return [each.state for each in view.entries.values() if each.liveness is Liveness.SUSPECT and each.state.reach_problem]


def _only_unreachable(view: ClusterView, request: PlacementRequest) -> WorkerState | None:
    """Return one of the workers that could hold the model, if all of them are unreachable."""
    model = request.model
    able = [each for each in view.entries.values() if model in each.state.models or None in size_errors(view, [each], model)]
    if able and all(each.liveness is Liveness.SUSPECT and each.state.reach_problem for each in able):
        return able[0].state
    return None


def _name_pins(view: ClusterView, fleet: Fleet, entries: Iterable[WorkerEntry], model: str) -> str:
    """Name the pinned models on the workers that could otherwise hold the model, and on those that share their RAM."""
    able = [fleet.get(entry.state.node_id) for entry in entries if None in size_errors(view, [entry], model)]
    holders = {each.node_id: each.state for worker in able if worker is not None for each in fleet.sharing_ram_with(worker)}
    pins = sorted({(name, worker) for worker, state in holders.items() for name, each in state.models.items() if each.is_pinned})
    named = [name if len(view.entries) == 1 else f"{name} on {node_id}" for name, node_id in pins[:MAX_NAMED_PINS]]
    if len(pins) > MAX_NAMED_PINS:
        named.append(f"{len(pins) - MAX_NAMED_PINS} more")
    return ", ".join(named)


def _in_backoff(
    model: str, skipped: Sequence[SkippedWorker], why: str, now: float, *, names_worker: bool, is_final: bool
) -> NoWorkers | ModelLoadFailed:
    """Build the error for a request whose workers have just failed its model. `is_final`: no other worker could load that."""
    soonest = min(skipped, key=lambda each: each.until)
    wait_s = earliest_retry_s((soonest,), now)
    when = f"will be retried in {wait_s:.1f} s" if wait_s else "is being retried now"
    if all(each.has_failed_load for each in skipped):
        where = f"on {soonest.node_id}, " if names_worker else ""
        failure = f"{where}{soonest.why}; the load {when}"
        if wait_s and all(each.cannot_load for each in skipped) and is_final:
            return ModelLoadFailed(model, failure)
        return LoadWillBeRetried(model, failure, max(MIN_RETRY_S, wait_s))
    return NoWorkers(f"{why}; {soonest.node_id} {when}: {soonest.why}", max(MIN_RETRY_S, wait_s), will_try=True)


def _not_offered(model: str, why: str, workers: int) -> NoWorkers:
    if workers == 1:
        why = f"it cannot run with its settings; `roost models show {model}` gives the reason"
    else:
        why += f"; check its `workers` setting, and see `roost models show {model}` for each worker's reason"
    return ModelNotOffered(model, why)


def check_may_be_loaded(view: ClusterView, fleet: Fleet, model: str, now: float) -> None:
    """Prevent a needless model load just after scheduler startup, when a worker that has not reported yet may have the model loaded.

    Raises WorkersStarting in that case, or UnknownModel.
    """
    if now < view.settled_at and fleet.next_ready_in_s((model,)) is None:
        raise WorkersStarting(view.settled_at - now)
    view.check_known(model)


def size_errors(view: ClusterView, entries: Iterable[WorkerEntry], model: str) -> list[ModelTooLarge | None]:
    """Check the model's size against the total memory of each worker that offers it.

    Return one item per worker: None if the model fits, else the error. GPU workers come first, then CPU-only workers, each largest first.
    """
    by_size = sorted(entries, key=lambda entry: (not entry.state.pools, -entry.state.memory_capacity_bytes))
    return [too_large_for(entry, known) for entry in by_size if (known := view.model_on(entry, model)) is not None]


def lost_gpu_rejection(view: ClusterView, entries: Iterable[WorkerEntry], model: str) -> ModelLoadFailed | None:
    """Return the error for a model that fits none of these workers, if one of them has lost a GPU that it could use."""
    for entry in entries:
        known = view.model_on(entry, model) if entry.state.gpu_state == GPU_LOST else None
        if known is not None and (known.lacks_gpu or known.footprint is not None):
            return lost_gpu_error(model, entry.state.gpu_problem, holding_of(known), entry.node_id if len(view.entries) > 1 else "")
    return None


def _could_be_loaded(view: ClusterView, request: PlacementRequest) -> bool:
    """Return whether the model is loaded on, or would fit on, a worker that this request cannot use right now.

    If so, the request must not be rejected with ModelTooLarge.
    """
    unavailable = [entry for node_id, entry in view.entries.items() if not entry.is_available or node_id in request.excluded]
    return any(request.model in entry.state.models for entry in unavailable) or None in size_errors(view, unavailable, request.model)
