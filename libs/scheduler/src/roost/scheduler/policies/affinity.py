"""Model affinity: pick the least loaded worker that has the model or is loading it, else the least loaded of all.

Most model routers work this way. It never adds a second replica of a hot model. When more models are in use than fit, each miss evicts a
model that is needed next.
"""

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.expected_wait.pending_loads import PendingLoads
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.candidate import Candidate, load
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.indexes import IndexByGroup, IndexByModel
from roost.scheduler.state.load_index import pick_min


class Affinity(Policy):
    name = "affinity"
    because = "is least loaded"

    def __init__(self, fleet: Fleet, rng: Rng) -> None:
        self._rng = rng
        self._holders = IndexByModel(fleet, lambda _model: load)
        self._all_workers = IndexByGroup(fleet, load)
        self._pending_loads = PendingLoads(fleet)

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:  # noqa: ARG002
        holders = self._holders.get(request.model)
        ready = None if holders is None else pick_min((holders,), self._rng, request.excluded)
        chosen = ready or min(self._pending_loads.workers_for(request), key=load, default=None)
        if chosen is None:
            chosen = pick_min(self._all_workers.for_model(request.model), self._rng, request.excluded)
        return None if chosen is None else Choice(chosen)

    def on_placed(self, request: PlacementRequest, choice: Choice) -> None:
        self._pending_loads.record(choice.candidate, request.model)

    def on_load_command(self, candidate: Candidate, model: str) -> None:
        self._pending_loads.record(candidate, model)
