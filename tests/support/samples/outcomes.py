"""The results of 2 simulated clusters and of a Python policy, for comparing compiled and plain cores."""

import hashlib
import random

from roost.cluster.decision import PlacementRequest
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import ModelPhase, ModelStatus, WorkerState
from roost.scheduler.placer import Placer
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.fleet import Fleet
from roost.sim import Reports, Simulation, exponential, poisson, zipf


class LastByName(Policy):
    """Goes to the worker whose name comes last."""

    because = "has the last name"

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:
        del queue_state
        able = [each for each in self._fleet.candidates() if each.node_id not in request.excluded]
        return Choice(max(able, key=lambda each: each.node_id)) if able else None


def simulated(plane: str, requests: int) -> str:
    """Every request's worker, times and result, as one number."""
    simulation = Simulation(
        workers=12,
        slots=2,
        plane=plane,
        arrivals=poisson(20.0),
        service=exponential(1.0),
        models=8,
        popularity=zipf(8, 1.0),
        cache_models=2,
        load=1.0,
        reports=Reports(),
        gossip_model="drawn",
    )
    record = simulation.run(requests=requests).record()
    return f"{plane}: {len(record.requests)} requests, {hashlib.sha256(repr(record).encode()).hexdigest()}"


def chosen() -> str:
    """Where the policy above sends three requests."""
    view = ClusterView()
    placer = Placer(view, "last-by-name", rng=random.Random(1), scheduler_id="d", make_policy=lambda fleet, _rng, _costs: LastByName(fleet))
    for name in ("b", "c", "a"):
        view.apply(WorkerState(name, {"m": ModelStatus("m", ModelPhase.READY)}, epoch=1, sequence=1), 0.0, is_streamed=True)
    excluded = (frozenset[str](), frozenset("c"), frozenset("cb"))
    return " ".join(placer.decide(PlacementRequest("r", "m", excluded=each), 0.0).worker_id for each in excluded)


if __name__ == "__main__":
    print(simulated("central", 1_000), simulated("gossip", 1_000), chosen(), sep="\n")
