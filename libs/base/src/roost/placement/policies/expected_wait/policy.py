"""The smallest expected time to the first token over all workers, with what others are expected to lose by it counted in.

Prefers a worker that has the model ready until waiting there costs more than a copy: then another worker loads it, the one where load,
memory and the models that must leave cost least. A load under way is joined, and not doubled until its queue would outlast another load,
or may well (`Hedging`).
Model affinity comes of what was measured: load times are those of the worker and the model, service times those of the model, and of the
worker where they are far from the others'. So does that of prompts: where engines keep what they have read, a worker that has read how a
prompt begins is preferred by what that saves, and no more. Behaves badly where nothing was measured and nothing is stated, for then it
believes its defaults; where several deciders each see part of the demand, for each then believes evictions cheaper than they are; and with
views that are older than a load takes, for then it counts on models that have gone.

How it finds the smallest without looking at all workers: those that have the model ready are indexed by their cost at priority 0, so the
best of them is exact at that priority; at higher ones, where fewer stand ahead, the NEAREST best are compared. Those that load it are all
looked at, up to a bound. Of the others it compares a few (`LoadPlacement`), so the choice among them may cost more than the best there is.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import ClassVar

from roost.placement.cost.costs import CostModel
from roost.placement.cost.spare_memory import SpareMemory
from roost.placement.policies.choice import Best, Considered
from roost.placement.policies.expected_wait.hedging import Hedging
from roost.placement.policies.expected_wait.late_binding import LateBinding
from roost.placement.policies.expected_wait.load_placement import LoadPlacement
from roost.placement.policies.expected_wait.pending_loads import PendingLoads
from roost.placement.policies.expected_wait.prefix_affinity import PrefixAffinity
from roost.placement.policies.expected_wait.ready_workers import holders_by_wait
from roost.placement.policies.policy import Choice, Deferral, Policy, QueueState
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.load_index import lightest

# Where there is free memory for a copy it is made a little before waiting costs more than copying: it puts out nobody, and a crowd's first
# tell little of its last.
COPY_HASTE = 1.1
# A queue of more than so many loads is no chance: whoever asks next had better be crowded at a copy than wait there. At 0 copies take
# each other's place in turn, and drawn clusters load a fifth more.
OVERRUN_LOADS = 4.0
BY_CHANCE = 2.0  # standard deviations of a count of requests; at 3 the first seconds of 300 workers have a sixth more at p95
# Of four, requests of priorities 7-9 wait 3-6 % less and all together no less (20 workers that are busy for 0.8 or 0.9 of their time), and
# a decision costs a fifth more.
NEAREST = 2
ALONE = QueueState()


class ExpectedWait(Policy):
    """State: who has a model ready, the loads that were decided and not seen yet, and where one could be loaded."""

    name: ClassVar = "expected-wait"
    because = "is expected to start it soonest"
    is_patient = True

    def __init__(self, fleet: Fleet, rng: Rng, costs: CostModel) -> None:
        self._fleet = fleet
        self._rng = rng
        self._costs = costs
        self._ready = holders_by_wait(fleet, costs.estimates)
        self._homes = LoadPlacement(fleet, rng, costs, self._ready)
        self._coming = PendingLoads(fleet)
        self._hedging = Hedging(fleet, costs, self._homes, self._coming)
        self._readers = PrefixAffinity(fleet, costs)
        self._patience = LateBinding(fleet, costs).patience
        self._spare = SpareMemory(fleet, costs.rooms)

    def choose(self, request: PlacementRequest, waiting: QueueState | None = None) -> Choice | Deferral | None:
        considered: Considered = {}
        best = self._best_ready(request, considered)
        if best is None or best[1].queue_s or best[0].loading or (waiting is not None and waiting.backlog):  # else none can be better
            ready, best = best, self._best(request, considered, ALONE if waiting is None else waiting, best)
            if best is not None and waiting is not None and waiting.can_tell and not (waiting.is_for_load or waiting.is_due):
                if ready is None:
                    best = self._hedging.of_load(request, considered, best) or best
                elif isinstance(surer := self._hedging.of_wait(request, considered, waiting, ready), Deferral):
                    return surer
                else:
                    best = surer or best
        if best is None:
            return None
        if request.prefix and (waiting is None or not waiting.backlog):
            reader = self._readers.best(request, considered, best[1])
            if reader is not None:
                return Choice(reader[0], reader[1], considered)
        candidate, cost = best
        if waiting is not None and (patience := self._patience(request, waiting, candidate, cost)) is not None:
            return patience
        return Choice(candidate, cost, considered)

    def taken(self, request: PlacementRequest, choice: Choice) -> None:
        if request.model not in choice.candidate.state.models:
            self.told_to_load(choice.candidate, request.model)
        if request.prefix:
            self._readers.sending(choice.candidate, request)

    def loader(self, request: PlacementRequest) -> Candidate | None:
        return next(self._coming.to(request), None)

    def told_to_load(self, candidate: Candidate, model: str) -> None:
        self._coming.sending(candidate, model)
        self._spare.taken()

    def _best(self, request: PlacementRequest, considered: Considered, waiting: QueueState, holder: Best | None) -> Best | None:
        """The choice and its cost, where `holder` is the best of those that have the model ready."""
        late_s = self._late_s(holder, request, waiting) if holder is not None and waiting.waited_s else 0.0
        if (holder is None or holder[1].queue_s > 0) and self._coming.is_any(request.model):
            ready, holder = holder, self._best_coming(request, considered, holder, late_s)
            late_s = late_s if holder is ready else 0.0
        if holder is None:
            return self._best_home(request, considered, waiting.weight)
        if waiting.crowd and (roomy := self._room_for_crowd(request, considered, waiting.crowd, holder)) is not None:
            return roomy
        cost = holder[1]
        queue_s, load_s, first_token_s = cost.queue_s, cost.load_s, cost.first_token_s
        waits_s = queue_s + load_s + late_s
        if waiting.backlog:
            waits_s += self._costs.backlog_s(holder[0], request.model, waiting.backlog)
        if not queue_s and not load_s and holder[0].loading and (others_wait_s := self._costs.overtaken_s(holder[0], request.model)):
            holder = (holder[0], replace(cost, crowding_s=others_wait_s))
            waits_s += others_wait_s
        if not waits_s:
            return holder
        # A load costs at least what it takes, as far as this holder knows: nothing is looked for that cannot be cheaper.
        worth_s = COPY_HASTE * waits_s + first_token_s
        copy_s = self._costs.estimates.whole_load_s(holder[0], request.model)
        if worth_s <= copy_s or not self._fleet.may_copy(request.model):
            return holder
        overrun_s = queue_s - OVERRUN_LOADS * copy_s
        spared_s = self._costs.demand.rate(request.model, self._costs.now) * copy_s * overrun_s if overrun_s > 0 else 0.0
        copy = self._homes.cheapest(request, considered, worth_s - load_s, spared_s=spared_s)
        if copy is None or self._is_rash(holder[0], copy[0], request.model):
            return holder
        if not self._costs.rooms.has_room(copy[0], request.model):
            worth_s = waits_s + first_token_s
        return copy if copy[1].total_s + load_s < worth_s else holder

    def _room_for_crowd(self, request: PlacementRequest, considered: Considered, crowd: int, holder: Best) -> Best | None:
        """A worker with free memory where the last of the crowd would be served sooner: what other tenants leave is anybody's."""
        there, cost = holder
        if not cost.queue_s or not self._fleet.may_copy(request.model):
            return None
        last_s = cost.own_s + self._costs.backlog_s(there, request.model, crowd)
        return self._homes.cheapest(request, considered, last_s, has_room=True)

    def _is_rash(self, holder: Candidate, there: Candidate, model: str) -> bool:
        """Whether a copy `there` would take another model's home for a guess: all just fit, nobody knows yet how long answers take, and the
        holder has no more requests than chance would give any worker.
        """
        estimates, fleet = self._costs.estimates, self._fleet
        if estimates.is_service_known or fleet.has_ready(model):
            return False
        usual = holder.group.outstanding / len(holder.group.members)
        if holder.outstanding > usual + BY_CHANCE * math.sqrt(max(1.0, usual)):
            return False
        return not self._spare.allows(there, estimates.size_bytes(there, model), self._costs.now) and fleet.has_room_for_all()

    def _late_s(self, ready: Best, request: PlacementRequest, waiting: QueueState) -> float:
        """By how much a slot is expected later than the estimate says, which may have passed.

        Whoever waits for a slot has waited, on average, for as long as is still to come; before the model was ready they waited for that.
        No slot is late for a request that the worker would take now: left to younger lines, it would make an old one older for ever.
        """
        candidate, cost = ready
        if cost.queue_s <= 0 or (not waiting.is_for_load and self._patience(request, waiting, candidate, cost) is None):
            return 0.0
        ready_for_s = self._costs.now - candidate.ready_since.get(request.model, -math.inf)
        return max(0.0, min(waiting.waited_s / waiting.weight, ready_for_s) - cost.queue_s)

    # --- those that have it, or will ----------------------------------------------------------------

    def _best_coming(self, request: PlacementRequest, considered: Considered, ready: Best | None, late_s: float) -> Best | None:
        """The best of those that are loading the model, if it is better than the best that has it `ready`, so much later than estimated."""
        best, best_s = ready, math.inf if ready is None else ready[1].own_s + late_s
        for candidate in self._coming.to(request):
            cost, _ = considered[candidate] = self._costs.of(candidate, request)
            if cost.own_s < best_s:
                best, best_s = (candidate, cost), cost.own_s
        return best

    def _best_ready(self, request: PlacementRequest, considered: Considered) -> Best | None:
        """The best of those that have the model ready."""
        holders = self._ready.get(request.model)
        if holders is None:
            return None
        first = lightest((holders,), self._rng, request.excluded) if request.excluded else holders.lightest(self._rng)
        if first is None:
            return None
        cost, estimate = considered[first] = self._costs.of(first, request)
        best = (first, cost)
        if request.priority == 0 or cost.queue_s <= 0 or not estimate.ahead:  # it is next at its priority
            return best
        best_s, excluded = best[1].own_s, request.excluded
        for other in holders.near(NEAREST):
            if other is first or other.node_id in excluded:
                continue
            cost, _ = considered[other] = self._costs.of(other, request)
            own_s = cost.queue_s + cost.first_token_s  # it is ready there
            if own_s < best_s:
                best, best_s = (other, cost), own_s
        return best

    # --- those that would have to load it -------------------------------------------------------------

    def _best_home(self, request: PlacementRequest, considered: Considered, weight: float) -> Best | None:
        """Where nobody has it. Until somebody has measured how long answers take, how crowded a worker will be is a guess, times all who
        ask in a cluster's first moments: it chooses between those with room, and nobody waits for memory because of it.
        """
        roomy = None if self._costs.estimates.is_service_known else self._homes.cheapest(request, considered, weight=weight, has_room=True)
        return roomy or self._homes.cheapest(request, considered, weight=weight) or self._anyone(request, considered)

    def _anyone(self, request: PlacementRequest, considered: Considered) -> Best | None:
        candidate = self._homes.least_loaded(request)
        if candidate is None:
            return None
        cost, _ = considered[candidate] = self._costs.of(candidate, request)
        return candidate, cost
