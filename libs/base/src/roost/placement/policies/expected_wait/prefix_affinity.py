"""Prefix affinity: send a request to a worker that has its prompt prefix in the KV cache, unless waiting there costs more."""

from __future__ import annotations

import math
from dataclasses import replace

from roost.cluster.prefix import BLOCK_TOKENS
from roost.placement.cost.costs import CostModel, Priced
from roost.placement.decision import Cost
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.prefixes import PrefixIndex


class PrefixAffinity:
    """Tracks which prefixes were sent to which workers, for engines that have a prefix cache."""

    def __init__(self, fleet: Fleet, costs: CostModel) -> None:
        self._fleet = fleet
        self._costs = costs
        self._prefixes = PrefixIndex()

    def record(self, candidate: Candidate, request: PlacementRequest) -> None:
        """Record that the request's prefix was sent to the worker."""
        if self._costs.prompt_token_s(candidate, request.model):
            self._prefixes.record(request.model, request.prefix, candidate.node_id, self._costs.now)

    def best(self, request: PlacementRequest, considered: dict[Candidate, Priced], other: Cost) -> tuple[Candidate, Cost] | None:
        """Return the worker with the lowest TTFT after prefix cache savings, or None if none beats `other`.

        A worker qualifies only if its slot wait is at most the prefill time saved, which bounds the queue growth.
        """
        model, least_s, found = request.model, other.own_s, None
        holders = self._fleet.ready_on(model)
        for node_id, known in self._prefixes.lookup(model, request.prefix).items():
            candidate = holders.get(node_id)
            if candidate is None or node_id in request.excluded or candidate.ready_since.get(model, -math.inf) > known.sent_at:
                continue  # includes a model reloaded since, whose cache is empty
            saved_s = known.blocks * BLOCK_TOKENS * self._costs.prompt_token_s(candidate, model)
            cost, estimate = considered.get(candidate) or self._costs.of(candidate, request)
            if cost.queue_s <= saved_s and cost.own_s - saved_s < least_s:
                least_s = cost.own_s - saved_s
                cost = replace(cost, first_token_s=max(0.0, cost.first_token_s - saved_s))
                considered[candidate] = cost, estimate
                found = (candidate, cost)
        return found

    def __repr__(self) -> str:
        return f"<PrefixAffinity {self._prefixes!r}>"
