"""Consistent hashing with bounded loads (Mirrokni, Thorup, Zadimoghaddam, SODA 2018, with c = 1.25).

The model name is hashed onto a ring of workers. The request goes to the next worker with fewer than `ceil(1.25 * m / n)` of the m
outstanding requests on n workers. A model sticks to a worker without knowledge of what is loaded, so stale worker state does little harm,
and membership changes move few models.

Weaknesses: a dominant model spills along the ring, and every worker it reaches must load it. With fewer requests than workers the bound is
1 or 2, so even light load spills. The search is slow if few workers can load the model. Slots and speed are ignored.
"""

import math
from collections.abc import Iterator
from hashlib import blake2b
from itertools import chain

from roost.cluster.decision import PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.policies.choice import Choice, QueueState
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.sorted_list import Ordered, ordered

LOAD_BOUND = 1.25  # 1 + epsilon: a worker's maximum load relative to the mean
VIRTUAL_NODES = 32  # per worker; ring shares then differ by about 1 / sqrt(32) = 18%


def ring_position(text: str) -> int:
    """Hash a string to a ring position that is the same in every process."""
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())


class ConsistentHash(Policy):
    """Places requests by consistent hashing of the model name, on a ring with VIRTUAL_NODES positions per worker."""

    name = "consistent-hash"
    because = "is the first on the hash ring below the load bound"

    def __init__(self, fleet: Fleet, rng: Rng) -> None:  # noqa: ARG002
        self._fleet = fleet
        self._ring: Ordered[tuple[int, str]] = ordered()
        fleet.subscribe(self)

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | None:  # noqa: ARG002
        groups = self._fleet.groups_for(request.model)
        excluded = [candidate for node_id in request.excluded if (candidate := self._fleet.get(node_id)) and candidate.group in groups]
        workers = sum(len(group.members) for group in groups) - len(excluded)
        if workers == 0:
            return None
        outstanding = sum(group.outstanding for group in groups) - sum(candidate.outstanding for candidate in excluded)
        bound = math.ceil(LOAD_BOUND * (outstanding + 1) / workers)
        for _, node_id in self._walk_ring((ring_position(request.model), "")):
            candidate = self._fleet.get(node_id)
            if candidate is not None and candidate.outstanding < bound and candidate.group in groups and node_id not in request.excluded:
                return Choice(candidate)
        raise AssertionError("no worker is below the bound, although the mean is")

    def _walk_ring(self, start: tuple[int, str]) -> Iterator[tuple[int, str]]:
        """Iterate once around the consistent hash ring, from the position `start`."""
        return chain(self._ring.irange(start), self._ring.irange(None, start))

    def on_joined(self, candidate: Candidate) -> None:
        for number in range(VIRTUAL_NODES):
            self._ring.add((ring_position(f"{candidate.node_id}#{number}"), candidate.node_id))

    def on_left(self, candidate: Candidate) -> None:
        for number in range(VIRTUAL_NODES):
            self._ring.remove((ring_position(f"{candidate.node_id}#{number}"), candidate.node_id))

    def on_load_decreased(self, candidate: Candidate) -> None:
        pass

    def on_model_ready(self, candidate: Candidate, model: str) -> None:
        pass

    def on_model_lost(self, candidate: Candidate, model: str) -> None:
        pass
