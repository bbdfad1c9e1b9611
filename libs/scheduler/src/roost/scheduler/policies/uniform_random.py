"""Pick an eligible worker uniformly at random.

This is the baseline that every other policy must beat. It takes constant time and needs no fresh worker state. It is worst with few
requests on many workers: the busiest of n gets about ln n / ln ln n times its share. Its hit rate equals the share of workers that have the
model.
"""

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.indexes import draw


class UniformRandom(Policy):
    name = "random"
    because = "was picked at random"

    def __init__(self, fleet: Fleet, rng: Rng) -> None:
        self._fleet = fleet
        self._rng = rng

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:  # noqa: ARG002
        drawn = draw(self._fleet, request, self._rng, 1)
        return Choice(drawn[0]) if drawn else None
