"""Pick the less loaded of 2 random workers (Mitzenmacher, "The power of two choices in randomized load balancing", 2001).

It needs no scan and tolerates stale state, because schedulers with the same data choose differently. The busiest of n workers is about ln
ln n requests above the mean. Like least-loaded, it ignores loaded models, so it does poorly with more models than one worker holds.
"""

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.candidate import load
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.indexes import draw


class PowerOfTwo(Policy):
    """Picks the least loaded of `choices` random workers. More than 2 gains little (Mitzenmacher 2001, section 3)."""

    name = "power-of-two"
    because = "is the less loaded of two picked at random"

    def __init__(self, fleet: Fleet, rng: Rng, choices: int = 2) -> None:
        self._choices = choices
        self._fleet = fleet
        self._rng = rng

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:  # noqa: ARG002
        drawn = draw(self._fleet, request, self._rng, self._choices)
        return Choice(min(drawn, key=load)) if drawn else None  # a tie goes to the first drawn, which is random
