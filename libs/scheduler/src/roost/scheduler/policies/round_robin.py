"""Pick workers in rotation, ordered by name.

It ignores load, so it does poorly when requests or workers differ, and it loads every model on every worker. All models share one cursor,
so a worker that follows an ineligible one also gets that worker's turns.
"""

from collections.abc import Iterator
from itertools import chain

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.sorted_list import Ordered, ordered


class RoundRobin(Policy):
    """Picks workers in rotation by name, starting at a random worker."""

    name = "round-robin"
    because = "is next in turn"

    def __init__(self, fleet: Fleet, rng: Rng) -> None:
        self._fleet = fleet
        self._rng = rng
        self._names: Ordered[str] = ordered()
        self._last: str | None = None
        fleet.subscribe(self)

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:  # noqa: ARG002
        last = self._last
        if last is None and len(self._names):
            last = self._names[self._rng.randrange(len(self._names))]
        groups = self._fleet.groups_for(request.model)
        if not groups:
            return None
        for name in self._after(last):
            candidate = self._fleet.get(name)
            if candidate is not None and candidate.group in groups and name not in request.excluded:
                return Choice(candidate)
        return None

    def on_placed(self, request: PlacementRequest, choice: Choice) -> None:  # noqa: ARG002
        self._last = choice.candidate.node_id

    def _after(self, last: str | None) -> Iterator[str]:
        """Iterate over all worker names once, starting after `last`."""
        return chain(self._names.irange(last, None, (False, True)), self._names.irange(None, last))

    def on_joined(self, candidate: Candidate) -> None:
        self._names.add(candidate.node_id)

    def on_left(self, candidate: Candidate) -> None:
        self._names.remove(candidate.node_id)

    def on_load_decreased(self, candidate: Candidate) -> None:
        pass

    def on_model_ready(self, candidate: Candidate, model: str) -> None:
        pass

    def on_model_lost(self, candidate: Candidate, model: str) -> None:
        pass
