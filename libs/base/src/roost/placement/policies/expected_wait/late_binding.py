"""When a request had better wait in the decider than go to the best worker now: for a slot, for memory, or for others to share a load."""

from __future__ import annotations

import math

from roost.placement.cost.costs import CostModel
from roost.placement.decision import Cost
from roost.placement.policies.policy import Deferral, QueueState
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.occupancy import ahead_and_free, has_slots_to_spare, idle_slots

# A request is bound to a busy worker if it would wait there no longer than this: two reports at the rate at which they come at most, so
# that a slot that frees has its next request already, and not more, so that the best request can still be chosen.
LOOKAHEAD_S = 0.1
# A slot that waits for its report to be answered loses about 10 ms: a twentieth of an answer of 0.2 s, and in a busy cluster a quarter more
# waiting. So a worker has more than it needs on average, by so many standard deviations of how many slots free within LOOKAHEAD_S: where
# all have the model, and where the line is long enough to leave no better worker without. With none, a twentieth of short slots is lost.
STOCK_IF_ALL_HAVE_IT, STOCK_FROM_A_LINE = 1.0, 2.0
LONGEST_STOCK_S = 0.3
UNTIL_TOLD_S = 0.01  # between two looks for the report that tells what a load has put out
# However fast it is: a worker refuses what its queue has no room for, and no report says how long that is. Its default is 256.
DEEPEST_QUEUE = 128
# A load that puts out a model in demand waits until those who wait for it have waited together as long as others are expected to wait
# because of it. It is the question whether to rent or to buy: who buys when the rent paid has reached the price never pays more than twice
# what the best would have paid.
PATIENCE = 1.0
NEGLIGIBLE_SHARE = 0.1  # of a load: losses that are not worth a delay
# Where others lose less than so many loads, and fewer requests than so many are expected during the delay, it would double a cold start's
# wait and spare hardly a load.
CHEAP_LOADS, COMPANY = 2.0, 2.0
# A cold start waits for the first slot that frees anywhere if that is expected so many times sooner than one of the best worker's.
SOONER = 2.0
# Workers do not tell tenants apart: where there are some, what is sent to wait for a load is no more work than so many loads take. At 0.25
# drawn clusters wait a twentieth longer, at 0 an eighth, and some put out what they have loaded before its line has come.
TENANTS_BATCH_LOADS = 0.5


class LateBinding:
    """Has no state of its own."""

    def __init__(self, fleet: Fleet, costs: CostModel) -> None:
        self._fleet = fleet
        self._costs = costs

    def patience(self, request: PlacementRequest, waiting: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """None if the request should go now to that worker, which is the best there is."""
        if candidate.queue_depth >= DEEPEST_QUEUE:
            return Deferral(LOOKAHEAD_S, cost)
        if not candidate.has_or_loads(request.model):
            # Loads, too, are begun there in the order in which they came: between tenants, who is next is decided here.
            is_due = waiting.is_due and (request.tenant is None or not _has_loads(candidate))
            return None if is_due else self._patience_to_load(request, waiting, candidate, cost)
        begins_at_once = not (cost.queue_s or cost.load_s or waiting.backlog)
        if waiting.is_for_load or (begins_at_once and candidate.reserved.by_model.keys() <= candidate.state.models.keys()):
            return None
        return self._patience_for_slot(request, waiting, candidate, cost)

    def _patience_for_slot(self, request: PlacementRequest, waiting: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """Until the worker, which has the model or is loading it, would start it soon."""
        if not cost.load_s and self._costs.rooms.may_be_leaving(candidate, request.model):  # it would be loaded again, in place of a third
            return Deferral(UNTIL_TOLD_S, cost)
        if waiting.backlog:  # they are served first, whatever room there is for its priority
            return Deferral(max(LOOKAHEAD_S, cost.queue_s), cost)
        if cost.load_s and self._is_ready_for(request):  # whoever is free first, the copy or another, can have it then
            return Deferral(max(LOOKAHEAD_S, min(cost.queue_s, cost.load_s)), cost)
        if cost.queue_s <= LOOKAHEAD_S:
            return None
        # Else one tenant's batches would keep a queue too long for another's model that is ready there.
        is_batch = cost.load_s or (request.tenant is not None and candidate.loading)
        waits_there_s = self._batch_s(candidate, request) if is_batch else self._waits_there_s(candidate, request, waiting)
        return None if cost.queue_s <= waits_there_s else Deferral(cost.queue_s - waits_there_s, cost)

    def _batch_s(self, candidate: Candidate, request: PlacementRequest) -> float:
        """How long a request may wait for a slot at a worker that is loading, beyond what its own load takes.

        The batch belongs to its load: who stays behind does not keep the model there, and it is put out before they come.
        """
        if request.tenant is None:
            return math.inf
        return TENANTS_BATCH_LOADS * self._costs.estimates.whole_load_s(candidate, request.model)

    def _waits_there_s(self, candidate: Candidate, request: PlacementRequest, waiting: QueueState) -> float:
        """How long a request may wait at the worker, not here, so that no slot finds nothing to do when answers are short by chance.

        It is the same for all models, by what runs there: one with longer answers would else take each place before the others may.
        Workers do not tell tenants apart: where there are several, a line gives a worker its next request and no more.
        """
        model, (ahead, _) = request.model, ahead_and_free(candidate, request.priority)
        turn_s = self._costs.estimates.mixed_service_s(candidate, model) / candidate.state.slots
        long_line = ahead + (2 if has_slots_to_spare(candidate) else 1)  # then the last of a line keeps its choice of workers and of a copy
        if (waiting.is_one_tenant or not ahead) and self._in_line_for_each(candidate) >= long_line:
            stock = STOCK_FROM_A_LINE
        elif turn_s < LOOKAHEAD_S and any(len(self._fleet.ready_on(each)) == len(self._fleet) for each in candidate.ready):
            stock = STOCK_IF_ALL_HAVE_IT
        else:
            return LOOKAHEAD_S
        return min(LONGEST_STOCK_S, LOOKAHEAD_S + stock * math.sqrt(LOOKAHEAD_S * turn_s))

    def _in_line_for_each(self, candidate: Candidate) -> float:
        """Its share of those who wait here for its models."""
        lines = self._costs.demand.lines
        return math.fsum([lines[model] / len(self._fleet.ready_on(model)) for model in lines.keys() & candidate.ready])

    def _patience_to_load(self, request: PlacementRequest, waiting: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """Until there are memory and a slot, and until those who wait have waited as long as others will because of it; or for a copy."""
        is_copy = self._is_ready_for(request)
        lacks_memory = cost.memory_s > LOOKAHEAD_S
        # A copy is loaded while the request waits, for this one or another; not behind another load, which it would put out unused.
        if is_copy and waiting.can_tell and not waiting.is_for_load and not (lacks_memory and candidate.loading):
            return Deferral(LOOKAHEAD_S, cost, candidate.node_id)
        if cost.queue_s > LOOKAHEAD_S and not is_copy and (patience := self._patience_for_any_slot(request, waiting, candidate, cost)):
            return patience
        if lacks_memory:
            return Deferral(cost.memory_s - LOOKAHEAD_S, cost)
        loses_s = PATIENCE * cost.eviction_s - self._waited_elsewhere_s(request.model, waiting)
        if loses_s <= max(waiting.waited_s, NEGLIGIBLE_SHARE * cost.load_s) or is_copy:
            return None
        if loses_s < CHEAP_LOADS * cost.load_s and self._costs.demand.rate(request.model, self._costs.now) * loses_s < COMPANY:
            return None
        return Deferral((loses_s - waiting.waited_s) / max(1.0, waiting.weight), cost)

    def _patience_for_any_slot(self, request: PlacementRequest, waiting: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """Where a load is over long before a slot is free, it is better begun on whichever worker has one first.

        Others may take those slots, or memory be in use there: it waits for no longer than it would for this worker's.
        """
        estimates = self._costs.estimates
        if waiting.is_for_load or not estimates.is_service_known or waiting.waited_s >= waiting.weight * cost.queue_s:
            return None
        turns = max(0, -idle_slots(candidate)) + self._costs.demand.all_waiting + 1
        any_s = turns * estimates.mixed_service_s(candidate, request.model) / (candidate.state.slots * len(candidate.group.members))
        return Deferral(any_s / 2, cost) if SOONER * any_s + LOOKAHEAD_S < cost.queue_s else None

    def _waited_elsewhere_s(self, model: str, waiting: QueueState) -> float:
        """What those who have asked other deciders meanwhile are expected to have waited together: they wait for the same load."""
        return self._costs.demand.told_rate(model) * (waiting.waited_s / waiting.weight) ** 2 / 2

    def _is_ready_for(self, request: PlacementRequest) -> bool:
        """Whether a worker that the request may go to has its model ready."""
        holders = self._fleet.ready_on(request.model)
        return not holders.keys() <= request.excluded if request.excluded else bool(holders)


def _has_loads(candidate: Candidate) -> bool:
    """Reported, or only decided."""
    return bool(candidate.loading) or not candidate.reserved.by_model.keys() <= candidate.state.models.keys()
