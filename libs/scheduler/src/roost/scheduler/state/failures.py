"""A circuit breaker per (worker, model): skip a worker for a model after it fails to load or serve that model.

After n consecutive failures (strikes) the worker is in backoff for `backoff_s(n)`, minus up to 25% jitter. It is then half-open and gets
one request at a time until one succeeds. The entry is dropped when the worker stops reporting the failure: after a success, a catalogue
reload or a restart.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from roost.cluster.decision import PlacementRequest
from roost.cluster.gpu_status import SKIPPED_FOR_LOST_GPU
from roost.cluster.limits import HALF_OPEN_AFTER
from roost.cluster.replica import ModelOrReplica
from roost.cluster.rng import Rng
from roost.cluster.worker_state import ModelFailure, WorkerState
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.lost_gpus import workers_without_gpu

FIRST_BACKOFF_S: Final = 1.0
LONGEST_BACKOFF_S: Final = 300.0
JITTER: Final = 0.25  # share of a backoff; keeps schedulers, and workers that failed together, from retrying in step
MAX_SKIPPED_RECORDED: Final = 64  # skipped workers kept per decision record

_MAX_DOUBLINGS: Final = 9  # 2**9 s exceeds LONGEST_BACKOFF_S


class ModelBackoff(NamedTuple):
    """A model's reported failures on one worker, and the scheduler time at which the backoff ends."""

    failing: ModelFailure
    until: float


class SkippedWorker(NamedTuple):
    """A worker that is skipped because it recently failed on the model, or has lost its GPU. `until` is when its backoff ends.

    `until` is in the past if the backoff has ended but the worker is still running its one trial request. `cannot_load`: several
    loads in a row have failed.
    """

    node_id: str
    why: str
    until: float
    cannot_load: bool = False
    has_failed_load: bool = False


Backoffs = tuple[tuple[ModelOrReplica, str, ModelBackoff], ...]
"""Snapshot of all backoffs, as (model, worker, backoff)."""


def backoff_s(failures: int) -> float:
    """Return the backoff in seconds, before jitter, after this many consecutive failures; 0.0 for none."""
    if failures <= 0:
        return 0.0
    return min(LONGEST_BACKOFF_S, FIRST_BACKOFF_S * 2.0 ** min(failures - 1, _MAX_DOUBLINGS))


def strikes(failing: ModelFailure) -> int:
    """Count a model's consecutive failures on a worker, to set the length of the backoff.

    Failed loads and failed requests both count. The first failed request is ignored, because bad input may have caused it.
    """
    return failing.failed_loads + max(0, failing.lost_calls - HALF_OPEN_AFTER + 1)


class FailureTracker:
    """Tracks which workers are in backoff for which models, after failing to load or serve them."""

    def __init__(self) -> None:
        self.by_model: dict[ModelOrReplica, dict[str, ModelBackoff]] = {}
        self._models_of: dict[str, list[ModelOrReplica]] = {}

    def apply_report(self, state: WorkerState, now: float, rng: Rng) -> None:
        """Start, keep or clear a worker's backoff for each model, according to the failures listed in its latest state report."""
        node_id = state.node_id
        known = {model: self.by_model[model][node_id] for model in self._models_of.get(node_id, ())}
        self.forget(node_id)
        for model, failing in state.failing.items():
            if strikes(failing):
                self._keep(model, node_id, _next_backoff(known.get(model), failing, now, rng))

    def forget(self, node_id: str) -> None:
        """Forget a worker's failures on all models, so that routing no longer skips it."""
        for model in self._models_of.pop(node_id, ()):
            backoffs = self.by_model[model]
            del backoffs[node_id]
            if not backoffs:
                del self.by_model[model]

    def skipped_workers(self, request: PlacementRequest, fleet: Fleet, now: float) -> tuple[SkippedWorker, ...]:
        """Return the workers to skip for this request: those in backoff, and then those that have lost their GPU."""
        in_backoff = self._in_backoff(request, fleet, now)
        if request.model not in fleet.lacking_gpu:
            return in_backoff
        unusable = request.excluded.union([each.node_id for each in in_backoff])
        without_gpu = workers_without_gpu(fleet, request.model, unusable)
        return (
            *in_backoff,
            *[SkippedWorker(each.node_id, f"{SKIPPED_FOR_LOST_GPU} ({each.state.gpu_problem})", now) for each in without_gpu],
        )

    def _in_backoff(self, request: PlacementRequest, fleet: Fleet, now: float) -> tuple[SkippedWorker, ...]:
        """Return the workers that recently failed on the request's model, sorted by name.

        If every worker would be skipped, those whose engine may still be healthy stay usable. Otherwise one client's bad requests could
        make the model unavailable to everyone.
        """
        model = request.model
        backoffs = self.by_model.get(model)
        if backoffs is None:
            return ()
        groups, excluded = fleet.groups_for(model), request.excluded
        found = ((fleet.get(node_id), backoff) for node_id, backoff in backoffs.items() if node_id not in excluded)
        in_backoff = {
            each.node_id: backoff
            for each, backoff in found
            if each is not None and each.group in groups and (now < backoff.until or _is_probing(each, model))
        }
        if any(backoff.failing.may_be_healthy for backoff in in_backoff.values()) and not any(
            each.node_id not in in_backoff and each.node_id not in excluded for group in groups for each in group.members
        ):
            in_backoff = {node_id: backoff for node_id, backoff in in_backoff.items() if not backoff.failing.may_be_healthy}
        return _as_skipped(in_backoff)

    def backoff_remaining_s(self, request: PlacementRequest, fleet: Fleet, now: float) -> float:
        """Return the seconds until a worker can take the request after failure backoff: 0.0 if one can now, infinite if there is none."""
        skipped_workers = self.skipped_workers(request, fleet, now)
        names = exclude_skipped(request, skipped_workers).excluded
        if any(each.node_id not in names for group in fleet.groups_for(request.model) for each in group.members):
            return 0.0
        return earliest_retry_s(skipped_workers, now)

    def is_in_backoff(self, name: ModelOrReplica, worker: Candidate) -> bool:
        """Return whether a worker's failures under this name kept it unused when it last reported."""
        backoff = self.by_model.get(name, {}).get(worker.node_id)
        return backoff is not None and worker.entry.received_at < backoff.until

    def failing_workers(self, model: str) -> tuple[SkippedWorker, ...]:
        """Return every worker that reports failures for the model, sorted by name, even if its backoff has ended."""
        return _as_skipped(self.by_model.get(model, {}))

    def snapshot(self) -> Backoffs:
        return tuple((model, node_id, backoff) for model, backoffs in self.by_model.items() for node_id, backoff in backoffs.items())

    def restore(self, backoffs: Backoffs) -> None:
        """Replace all backoffs with those of a snapshot."""
        self.by_model.clear()  # clear in place: the placer holds a reference
        self._models_of.clear()
        for model, node_id, backoff in backoffs:
            self._keep(model, node_id, backoff)

    def _keep(self, model: ModelOrReplica, node_id: str, backoff: ModelBackoff) -> None:
        self.by_model.setdefault(model, {})[node_id] = backoff
        self._models_of.setdefault(node_id, []).append(model)


def _as_skipped(backoffs: dict[str, ModelBackoff]) -> tuple[SkippedWorker, ...]:
    skipped = [
        SkippedWorker(name, _describe_failure(failing), until, failing.failed_loads > 1, failing.failed_loads > 0)
        for name, (failing, until) in backoffs.items()
    ]
    return tuple(sorted(skipped))


def _next_backoff(before: ModelBackoff | None, failing: ModelFailure, now: float, rng: Rng) -> ModelBackoff:
    """Start a new backoff if the worker reports more consecutive failures than before; otherwise keep the current end time."""
    if before is not None and strikes(failing) <= strikes(before.failing):
        return ModelBackoff(failing, before.until)
    return ModelBackoff(failing, now + backoff_s(strikes(failing)) * (1.0 - JITTER * rng.random()))


def _is_probing(candidate: Candidate, model: str) -> bool:
    """Return whether a worker that failed on this model already has the one trial request that a half-open circuit breaker allows.

    A request on its way to the worker, or a load of the model in progress, counts too.
    """
    if candidate.reserved.by_model.get(model):
        return True
    status = candidate.state.models.get(model)
    return status is not None and (not status.is_ready or status.in_flight > 0 or status.queued > 0)


def _describe_failure(failing: ModelFailure) -> str:
    loads, calls = failing.failed_loads, failing.lost_calls
    noun = "load" if loads == 1 else "loads"
    what = f"{loads} consecutive {noun} failed" if loads else f"{calls} consecutive requests failed"
    return f"{what} ({failing.why})" if failing.why else what


def earliest_retry_s(skipped: Iterable[SkippedWorker], now: float) -> float:
    """Return the seconds until the first of these workers ends its failure backoff: 0.0 if one already has, infinite if none is given."""
    return min((max(0.0, each.until - now) for each in skipped), default=float("inf"))


def exclude_skipped(request: PlacementRequest, skipped: Iterable[SkippedWorker]) -> PlacementRequest:
    """Return the request with the workers in `skipped`, which are in failure backoff, added to its exclusion list."""
    return request.excluding([each.node_id for each in skipped])
