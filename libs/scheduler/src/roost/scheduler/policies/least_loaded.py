"""Pick the worker with the fewest requests per slot, ignoring which models it has loaded.

This spreads requests evenly over slots. With more models than one worker holds, it causes needless loads that evict each other.
"""

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.candidate import load
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.indexes import IndexByGroup
from roost.scheduler.state.load_index import pick_min


class LeastLoaded(Policy):
    name = "least-loaded"
    because = "is least loaded"

    def __init__(self, fleet: Fleet, rng: Rng) -> None:
        self._rng = rng
        self._all_workers = IndexByGroup(fleet, load)

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:  # noqa: ARG002
        chosen = pick_min(self._all_workers.for_model(request.model), self._rng, request.excluded)
        return None if chosen is None else Choice(chosen)
