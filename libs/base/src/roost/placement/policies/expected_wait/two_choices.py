"""Spreads what several deciders with views of different age would all send to the same worker.

Where two workers are as good as each other, give or take one request and a tenth of the cost, the policy's favourite is no better than the
other: a coin decides. Many sidecars that see the same stale view then share a burst between two workers instead of heaping it on one
(Mitzenmacher, "How useful is old information?", 2000). Behaves badly where one decider has a fresh view: it gives up the favourite for
nothing, so the coordinator does without it; and where a policy spreads by itself, such as round-robin, whose turns a coin would take away.

Of one worker a sidecar has fresh news: a free slot of its own worker is certain, and is preferred to one that was free a moment ago.

A load that takes longer than a request is the other way round: all who ask for the model had better share it, and before anybody has heard
of it. So of workers that are as good for it all deciders take the same one, and for another model another one. Where memory is too small
for all models that holds for free memory alone: else it matters more who holds what by now than who was meant to.

Deciders in which requests wait for memory all hear at once that a place has become free, and would all send their loads there, each for
another model. So each takes it by chance only, at each look, and most have heard of the first before their own chance comes (p-persistent
carrier sense; Kleinrock and Tobagi, 1975). The place beside a decider is its own to take.
"""

from __future__ import annotations

from itertools import islice

from roost.placement.cost.costs import CostModel
from roost.placement.policies.policy import Choice, Deferral, Policy, QueueState
from roost.placement.request import MAX_EXCLUDED, PlacementRequest
from roost.placement.rng import Rng
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet

NEAR = 1  # requests waiting, running and reserved by which two workers may differ and still be as good as each other
# Costs, where the policy knows them: on a full worker one request more waits for a slot, and of two loads one can put out what others use.
NEARLY = 1.1
BUSIER = 0.5  # share of its slots: where clients all ask one sidecar, its worker is not filled while others are idle
PERSISTENCE = 0.3  # the chance to take a place in memory at one look; more where a load is shorter than the looks that it costs
NEXT_LOOK_S = 0.1  # by when the others have heard of a load
# Workers up to which a cluster's first loads are shared however short they are. Among more, a model in demand is asked for so often before
# anybody has heard of its load that one copy is too few: 300 workers found 4 points fewer hits.
FEW = 20
LOOKED_AT = 8  # workers for a load: each costs a tenth of a decision


class TwoChoices(Policy):
    """A policy around a policy: where that would rather wait, so does this. `beside`: the worker whose news are fresh."""

    def __init__(self, policy: Policy, rng: Rng, fleet: Fleet, costs: CostModel, beside: str = "") -> None:
        self._policy = policy
        self._beside = beside
        self._rng = rng
        self._fleet = fleet
        self._costs = costs
        self.because = policy.because
        self.is_patient = policy.is_patient
        self.is_spread = True

    def choose(self, request: PlacementRequest, waiting: QueueState | None = None) -> Choice | Deferral | None:
        first = self._policy.choose(request, waiting)
        if not isinstance(first, Choice) or len(request.excluded) >= MAX_EXCLUDED:
            return first
        if (certain := self._certain(first, request)) is not None:
            return certain
        if waiting is not None and first.cost is not None and self._stands_back(first, request.model, waiting):
            return Deferral(NEXT_LOOK_S, first.cost)
        return self._agreed(first, request) if self._is_shared(first, request.model) else self._by_coin(first, request, waiting)

    def _by_coin(self, first: Choice, request: PlacementRequest, waiting: QueueState | None) -> Choice:
        """The favourite, or the next best if that is as good."""
        second = self._policy.choose(request.excluding((first.candidate.node_id,)), waiting)
        if not isinstance(second, Choice) or not _is_near(first, second, request.model):
            return first
        if request.prefix and first.cost and second.cost and first.cost.first_token_s < second.cost.first_token_s:
            return first  # it has read more of the prompt
        chosen = first if self._rng.random() < 0.5 else second
        return Choice(chosen.candidate, chosen.cost, {**first.considered, **second.considered}, chosen.moves)

    def _certain(self, first: Choice, request: PlacementRequest) -> Choice | None:
        """The worker beside this decider, if it would begin at once, is as good as the favourite, and not far busier."""
        own = self._fleet.get(self._beside)
        if own is None or first.cost is None or request.model not in own.ready or own.node_id in request.excluded:
            return None
        if own.outstanding >= own.state.slots or own.outstanding > first.candidate.outstanding + BUSIER * own.state.slots:
            return None
        cost, _ = priced = first.considered.get(own) or self._costs.of(own, request)
        return Choice(own, cost, {**first.considered, own: priced}) if cost.total_s <= NEARLY * first.cost.total_s else None

    def _stands_back(self, choice: Choice, model: str, waiting: QueueState) -> bool:
        """Whether a request that has waited for another model's place leaves it to other deciders, for one more look."""
        candidate, cost = choice.candidate, choice.cost
        if cost is None or waiting.is_new or waiting.is_due or not waiting.waited_s or candidate.node_id == self._beside:
            return False
        if candidate.has_or_loads(model) or self._costs.rooms.has_room(candidate, model):
            return False
        chance = self._rng.random()
        return chance > PERSISTENCE and chance * cost.load_s > NEXT_LOOK_S

    def _is_shared(self, choice: Choice, model: str) -> bool:
        """Whether it is for a load that need not compete for memory, and outlasts the request or is one of a small cluster's first."""
        candidate, cost, estimates = choice.candidate, choice.cost, self._costs.estimates
        if cost is None or model in candidate.ready:
            return False
        is_first = not (estimates.is_service_known or self._fleet.has_ready(model)) and len(self._fleet) <= FEW
        if not is_first and cost.load_s <= estimates.own_service_s(candidate, model):
            return False
        return self._fleet.has_room_for_all() or self._costs.rooms.has_room(candidate, model)

    def _agreed(self, first: Choice, request: PlacementRequest) -> Choice:
        """The first in the model's own order that is as good as the policy's favourite. A load under way is joined."""
        model = request.model
        if first.cost is None or first.candidate.has_or_loads(model):
            return first
        others = (each for each in self._fleet.in_order_for(model) if each.node_id not in request.excluded)
        for candidate in islice(others, LOOKED_AT):
            if candidate is first.candidate:
                return first
            priced = self._costs.of(candidate, request)
            if not candidate.has_or_loads(model) and priced[0].total_s <= NEARLY * first.cost.total_s:
                return Choice(candidate, priced[0], {**first.considered, candidate: priced}, first.moves)
        return first

    def taken(self, request: PlacementRequest, choice: Choice) -> None:
        self._policy.taken(request, choice)

    def told_to_load(self, candidate: Candidate, model: str) -> None:
        self._policy.told_to_load(candidate, model)


def _is_near(first: Choice, second: Choice, model: str) -> bool:
    one, other = first.candidate, second.candidate
    if (model in one.ready) is not (model in other.ready) or abs(one.outstanding - other.outstanding) > NEAR:
        return False
    if one.has_or_loads(model) is not other.has_or_loads(model):  # a load under way is joined: another one takes a place in memory
        return False
    if first.cost is None or second.cost is None:
        return True
    return second.cost.total_s <= NEARLY * first.cost.total_s
