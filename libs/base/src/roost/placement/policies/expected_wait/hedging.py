"""Hedges: loads that are begun so that a request does not depend on a slot, which may come far later than expected.

Of an exponential wait W, a load L that is begun now spares W · exp(−L / W): the request takes the slot or the copy, whichever is first.
That must pay for the loader's time and for what others lose. As a rule only the first of a line is hedged for, by one load at a time.

In a *quiet* cluster nobody need wait for longer than a load: slots are idle, a free slot comes with memory, and a load takes hardly longer
than an answer. Longer waits are then the longest there are, and count QUIET_COUNTS. Each request that waits is given a slot of its own on
a worker that loads for it: also one that would queue behind another's load, or take the slot for which another has waited.

Behaves badly where a load slows down what runs beside it, and where nearly half of all requests miss: the few more then lift the median.
"""

from __future__ import annotations

import math
from itertools import islice

from roost.placement.cost.costs import CostModel
from roost.placement.policies.choice import Best, Considered, Deferral, QueueState
from roost.placement.policies.expected_wait.late_binding import LOOKAHEAD_S
from roost.placement.policies.expected_wait.load_placement import LoadPlacement
from roost.placement.policies.expected_wait.pending_loads import MAX_LOOKED_AT, PendingLoads
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.occupancy import idle_slots

# What a copy that may not be needed must spare, in loads; more if what it puts out will have to be loaded again some day.
HEDGE_LOADS, HEDGE_LOADS_IF_MISSED = 0.05, 0.15
QUIET_COUNTS = 5.0  # at 20 the longest waits are hardly shorter, and the mean is 4 % longer
LEAVING_COUNTS = 2.0  # in place of it, where a request that could run now would wait for a load instead: at 3 medians grow
QUIET_ANSWERS = 2.0  # that a load takes at most; beside longer loads one slot serves several who wait
QUIET_HEADROOM = 1.5  # idle slots, in square roots of the busy ones: with fewer, the longest waits are those when none is idle


class Hedging:
    """Has no state of its own."""

    def __init__(self, fleet: Fleet, costs: CostModel, homes: LoadPlacement, coming: PendingLoads) -> None:
        self._fleet = fleet
        self._costs = costs
        self._homes = homes
        self._coming = coming

    def of_wait(self, request: PlacementRequest, considered: Considered, waiting: QueueState, ready: Best) -> Best | Deferral | None:
        """What is surer than the best worker that has the model `ready`: another worker, or to wait beside a copy; else None."""
        holder, cost = ready
        if not cost.queue_s and not waiting.backlog:
            return self._of_overtaking(request, considered, waiting, ready)
        model = request.model
        if self._is_quiet(holder, model):
            counts, uncovered = QUIET_COUNTS, self._uncovered(request, waiting)
        else:
            counts, uncovered = 1.0, 0 if waiting.backlog or self._coming.is_any(model) else 1
        if uncovered <= 0:
            return None
        wait_s = cost.queue_s + (self._costs.backlog_s(holder, model, uncovered - 1) if uncovered > 1 else 0.0)
        if wait_s <= LOOKAHEAD_S:
            return None
        load_s = self._costs.estimates.whole_load_s(holder, model)
        return self._copy(request, considered, load_s, counts * _beyond_s(wait_s, load_s))

    def of_load(self, request: PlacementRequest, considered: Considered, best: Best) -> Best | None:
        """Where nobody has the model ready: a worker that has a slot for the request when its load ends, if the `best` may have none."""
        model, (there, cost) = request.model, best
        if (not cost.queue_s and not cost.memory_s and self._free(there, model) > 0) or not self._is_quiet(there, model):
            return None
        for loader in self._coming.to(request):
            if self._free(loader, model) > 0:
                return self._priced(loader, request, considered)
        is_join = there.has_or_loads(model)
        if self._coming.is_any(model) and not self._fleet.may_copy(model):
            return None
        load_s = self._costs.estimates.whole_load_s(there, model)
        turn_s = self._costs.estimates.mixed_service_s(there, model) / there.state.slots
        wait_s = cost.queue_s + cost.memory_s or _beyond_s(turn_s, load_s)  # or its slot is another's
        dearer_s = cost.total_s - cost.first_token_s - load_s + (0.0 if is_join else HEDGE_LOADS_IF_MISSED * load_s)
        return self._sure_home(request, considered, load_s, dearer_s + QUIET_COUNTS * _beyond_s(wait_s, max(0.0, load_s - cost.load_s)))

    def _of_overtaking(self, request: PlacementRequest, considered: Considered, waiting: QueueState, ready: Best) -> Best | Deferral | None:
        """The holder has a slot free, but perhaps only for as long as others wait there for a load."""
        model, holder = request.model, ready[0]
        others_s = self._costs.overtaken_s(holder, model)
        if not others_s:
            return None
        for other in islice(self._fleet.ready_on(model).values(), MAX_LOOKED_AT):
            if other.node_id not in request.excluded and self._free(other, model) > 0:
                found = self._priced(other, request, considered)
                if not found[1].queue_s:
                    return found
        if not self._is_quiet(holder, model):
            return None
        if self._uncovered(request, waiting) > 0:
            load_s = self._costs.estimates.whole_load_s(holder, model)
            return self._copy(request, considered, load_s, LEAVING_COUNTS * others_s - load_s)
        copy = min([self._priced(each, request, considered) for each in self._coming.to(request)], key=lambda each: each[1].own_s)
        return copy if copy[1].load_s < LEAVING_COUNTS * others_s else ready

    def _is_quiet(self, there: Candidate, model: str) -> bool:
        """Not by a guess: before any answer was measured, copies for short ones would take other models' homes."""
        estimates = self._costs.estimates
        if idle_slots(there) - self._costs.demand.all_waiting < QUIET_HEADROOM * math.sqrt(there.group.outstanding):
            return False
        if not estimates.is_service_known or 0 < there.room_bytes < there.state.slots * estimates.size_bytes(there, model):
            return False
        return estimates.whole_load_s(there, model) <= QUIET_ANSWERS * estimates.mixed_service_s(there, model)

    def _uncovered(self, request: PlacementRequest, waiting: QueueState) -> int:
        """How many more wait for the model, with this request, than the workers that are loading it have slots for."""
        model = request.model
        wanted = waiting.backlog + 1 if waiting.is_new else max(1, min(self._costs.demand.waiting(model), int(waiting.weight)))
        for loader in self._coming.to(request):
            is_told = model not in loader.state.models and model in loader.reserved.loads.values()  # which counts as a request
            wanted -= max(0, self._free(loader, model) + is_told)
        return wanted

    def _free(self, there: Candidate, model: str) -> int:
        """Slots that no request has or is sent to, and that nobody waits for in the decider while another model is loaded there."""
        free, lines = there.state.slots - there.outstanding, self._costs.demand.lines
        for other in there.loading:
            if other != model and other in lines:
                free -= math.ceil(lines[other] / len(self._fleet.loading_on(other)))
        return free

    def _copy(self, request: PlacementRequest, considered: Considered, load_s: float, worth_s: float) -> Deferral | None:
        found = self._sure_home(request, considered, load_s, worth_s) if self._fleet.may_copy(request.model) else None
        return None if found is None else Deferral(LOOKAHEAD_S, found[1], found[0].node_id, is_hedge=True)

    def _sure_home(self, request: PlacementRequest, considered: Considered, load_s: float, worth_s: float) -> Best | None:
        """The cheapest worker that has a slot and memory at once, if what it costs beyond a load of `load_s` is less than `worth_s`."""
        if worth_s <= HEDGE_LOADS * load_s:
            return None
        best: Best | None = None
        for there in self._homes.worth_a_look(request):
            if there.has_or_loads(request.model) or self._free(there, request.model) <= 0:
                continue
            _, cost = found = self._priced(there, request, considered)
            loader_s = (HEDGE_LOADS_IF_MISSED if cost.eviction_s else HEDGE_LOADS) * load_s
            price_s = cost.load_s - load_s + loader_s + cost.eviction_s + cost.crowding_s
            if not cost.memory_s and not cost.queue_s and price_s < worth_s:
                best, worth_s = found, price_s
        return best

    def _priced(self, there: Candidate, request: PlacementRequest, considered: Considered) -> Best:
        cost, _ = considered[there] = self._costs.of(there, request)
        return there, cost


def _beyond_s(wait_s: float, first_s: float) -> float:
    """What is expected to be left of an exponential wait of that mean after so many seconds."""
    return wait_s * math.exp(-first_s / wait_s) if wait_s else 0.0
