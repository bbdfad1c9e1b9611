"""A baseline routing policy: pick the worker with the highest `1000 * has_model - 10 * queue_depth - 100 * gpu_utilization`.

A worker with the model ready wins until its queue is 100 requests longer than the least loaded worker's (90 with a saturated GPU). If no
worker has the model, the least loaded one loads it.

Weaknesses: a hot model queues 100 deep before it gets another replica. The score ignores service times and slot counts. A burst for an
unloaded model makes every idle worker load it.
"""

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.indexes import IndexByGroup, IndexByModel
from roost.scheduler.state.load_index import pick_min


def _with_model(candidate: Candidate) -> float:
    """Return the sort key (negated routing score) of a worker that has the model loaded. Requests in transit to it count as queued."""
    return -(1000 * 1 - 10 * candidate.queue_depth - 100 * candidate.state.gpu_utilization)


def _without_model(candidate: Candidate) -> float:
    """Rank a worker that lacks the requested model by its queue depth and GPU utilization. Lower is better."""
    return -(1000 * 0 - 10 * candidate.queue_depth - 100 * candidate.state.gpu_utilization)


class WeightedScore(Policy):
    """Routes to the worker with the best weighted score of model presence, queue depth and GPU utilization."""

    name = "weighted-score"
    because = "is least loaded"

    def __init__(self, fleet: Fleet, rng: Rng) -> None:
        self._rng = rng
        self._holders = IndexByModel(fleet, lambda _model: _with_model)
        self._all_workers = IndexByGroup(fleet, _without_model)

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:  # noqa: ARG002
        holders = self._holders.get(request.model)
        if holders is None:
            best = pick_min(self._all_workers.for_model(request.model), self._rng, request.excluded)
        else:
            best = pick_min((holders,), self._rng, request.excluded) if request.excluded else holders.pick_min(self._rng)
            if best is None or _with_model(best) >= 0:  # otherwise no worker without the model can win
                best = pick_min([holders, *self._all_workers.for_model(request.model)], self._rng, request.excluded)
        return None if best is None else Choice(best)
