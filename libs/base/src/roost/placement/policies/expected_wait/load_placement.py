"""Where a model that has to be loaded costs least, without looking at all workers.

Worth a look are the least loaded, the one with most free memory, one drawn by chance, and the lightest holders of the models that are
cheapest to put out: six at most. In a cluster of up to ALL_LOOKED_AT workers they are all.
"""

from __future__ import annotations

import math
from dataclasses import replace

from roost.placement.cost.costs import CostModel
from roost.placement.policies.choice import Best, Considered
from roost.placement.policies.load import load
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.indexes import IndexByGroup, IndexByModel
from roost.placement.state.load_index import lightest
from roost.placement.state.sampling import draw

ALL_LOOKED_AT = 8  # workers: of so few each is looked at
LOOKED_AT = 3  # holders of victims; each costs as much as the rest of a decision
DRAWN = 1  # by chance: where workers differ in ways that no index knows, such as in how fast they load, some of the best come up
VICTIM_ORDER_FOR_S = 0.25
MAX_VICTIMS = 32  # of the order by cost that are worth keeping


class LoadPlacement:
    """State: the workers by load and by free memory, and the models that are cheapest to put out. `ready`: who has each of these."""

    def __init__(self, fleet: Fleet, rng: Rng, costs: CostModel, ready: IndexByModel) -> None:
        self._fleet = fleet
        self._rng = rng
        self._costs = costs
        self._ready = ready
        self._lightest = IndexByGroup(fleet, load)
        self._roomiest = IndexByGroup(fleet, self._fullness)
        self._order: tuple[str, ...] = ()
        self._order_as_of = -math.inf

    def least_loaded(self, request: PlacementRequest) -> Candidate | None:
        """Of all that can take the request."""
        return lightest(self._lightest.for_model(request.model), self._rng, request.excluded)

    def cheapest(
        self,
        request: PlacementRequest,
        considered: Considered,
        at_most: float = math.inf,
        *,
        weight: float = 1.0,
        has_room: bool = False,
        spared_s: float = 0.0,
    ) -> Best | None:
        """The cheapest of those that neither have the model nor are loading it, as far as they are looked at, if it is below `at_most`.
        `has_room`: of those that need not put anything out for it.

        A whole line of that `weight` waits for the load: what its first would wait itself, each of them does. `spared_s`: what those who
        would find it crowded there are spared where they would be else.
        """
        model = request.model
        best: Best | None = None
        seen: list[Candidate] = []
        for candidate in self.worth_a_look(request):
            if candidate in seen or candidate.has_or_loads(model) or (has_room and not self._costs.rooms.has_room(candidate, model)):
                continue
            seen.append(candidate)
            cost, estimate = self._costs.of(candidate, request, at_most)
            if spared_s:
                cost = replace(cost, crowding_s=max(0.0, cost.crowding_s - spared_s))
            considered[candidate] = cost, estimate
            total_s = cost.total_s + (weight - 1.0) * cost.own_s if weight > 1.0 else cost.total_s
            if total_s < at_most:
                best = (candidate, cost)
                at_most = total_s
        return best

    def worth_a_look(self, request: PlacementRequest) -> list[Candidate]:
        """One may be among them twice, and may have the model."""
        if len(self._fleet) <= ALL_LOOKED_AT:
            return draw(self._fleet, request, self._rng, ALL_LOOKED_AT)  # in an order by chance: the first of equals is taken
        firsts = [self.least_loaded(request), lightest(self._roomiest.for_model(request.model), self._rng, request.excluded)]
        found = [each for each in firsts if each is not None]
        found.extend(draw(self._fleet, request, self._rng, DRAWN))
        groups, most = self._fleet.groups_for(request.model), len(found) + LOOKED_AT
        for victim in self._victims():
            holders = self._ready.get(victim)
            candidate = None if holders is None or victim == request.model else holders.lightest(self._rng)
            if candidate is not None and candidate.group in groups and candidate.node_id not in request.excluded:
                found.append(candidate)
                if len(found) == most:
                    break
        return found

    def _victims(self) -> tuple[str, ...]:
        """The models that are cheapest to put out somewhere, cheapest first."""
        now = self._costs.now
        if not 0 <= now - self._order_as_of <= VICTIM_ORDER_FOR_S:
            self._order_as_of = now
            self._order = tuple(sorted(self._fleet.ready_models(), key=self._absence_s)[:MAX_VICTIMS])
        return self._order

    def _absence_s(self, model: str) -> float:
        holders = self._fleet.ready_on(model)
        return self._costs.rooms.absence_s(next(iter(holders.values())), model)

    def _fullness(self, candidate: Candidate) -> float:
        return -self._costs.rooms.free_bytes(candidate)
