"""The default policy: minimize the expected TTFT plus the delay caused to other requests.

1. Take the best worker with the model ready, from an index by cost at priority 0. At higher priorities, compare the top NEAREST.
2. If it has a queue, or there is none, consider joining a load in progress.
3. If waiting still costs more than a new replica, pick the cheapest worker to load one on. `LoadPlacement` prices only a shortlist, so this
   step may miss the optimum.
4. Hedge an uncertain wait with a load (`Hedging`).
5. Prefer a worker with the prompt prefix in its KV cache, by the prefill time that saves (`PrefixAffinity`).
6. Bind the request, or defer it if waiting is cheaper (`LateBinding`).

Weaknesses: without measurements or catalogue values it relies on defaults. Schedulers that each see part of the demand underestimate
eviction costs. A view older than a load time may list models that were already evicted.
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

# A replica in free memory is loaded slightly before it breaks even: it evicts nothing, and the start of a burst understates its size.
COPY_HASTE = 1.1
# A queue longer than this many load times is real overload, so new requests are better off at a contended replica. At 0, replicas evict
# each other and simulated clusters load 20% more.
OVERRUN_LOADS = 4.0
BY_CHANCE = 2.0  # standard deviations of a request count; at 3, p95 in the first seconds of 300 workers grows by a sixth
# At 4, priorities 7-9 wait 3-6% less, the overall wait is unchanged (20 workers at 80-90% utilization), and decisions are 20% slower.
NEAREST = 2
ALONE = QueueState()


class ExpectedWait(Policy):
    """Chooses the worker with the lowest expected cost; see the module docstring."""

    name: ClassVar = "expected-wait"
    because = "has the lowest expected cost"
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
        # otherwise no worker can be better
        if best is None or best[1].queue_s or best[0].loading or (waiting is not None and waiting.backlog):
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
        """Return the best worker and its cost. `holder` is the best worker that has the model ready, if any."""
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
        # Skip the search if even the bare load time exceeds the wait.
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
        """Return a worker with free memory that would serve an over-share tenant's backlog sooner. Free memory is open to every tenant."""
        there, cost = holder
        if not cost.queue_s or not self._fleet.may_copy(request.model):
            return None
        last_s = cost.own_s + self._costs.backlog_s(there, request.model, crowd)
        return self._homes.cheapest(request, considered, last_s, has_room=True)

    def _is_rash(self, holder: Candidate, there: Candidate, model: str) -> bool:
        """Return whether a replica on `target` would displace another model on too little evidence.

        That holds if all models only just fit, no service time is measured yet, and the holder's load is within random variation.
        """
        estimates, fleet = self._costs.estimates, self._fleet
        if estimates.is_service_known or fleet.has_ready(model):
            return False
        usual = holder.group.outstanding / len(holder.group.members)
        if holder.outstanding > usual + BY_CHANCE * math.sqrt(max(1.0, usual)):
            return False
        return not self._spare.allows(there, estimates.size_bytes(there, model), self._costs.now) and fleet.has_room_for_all()

    def _late_s(self, ready: Best, request: PlacementRequest, waiting: QueueState) -> float:
        """Return how much longer than estimated the slot wait is likely to be, given how long the queue has already waited.

        The remaining wait is assumed to equal the mean wait since the model became ready. It is 0.0 if the worker would take the request
        now; otherwise an old queue would keep yielding to younger ones.
        """
        candidate, cost = ready
        if cost.queue_s <= 0 or (not waiting.is_for_load and self._patience(request, waiting, candidate, cost) is None):
            return 0.0
        ready_for_s = self._costs.now - candidate.ready_since.get(request.model, -math.inf)
        return max(0.0, min(waiting.waited_s / waiting.weight, ready_for_s) - cost.queue_s)

    # --- workers that have the model or are loading it ---

    def _best_coming(self, request: PlacementRequest, considered: Considered, ready: Best | None, late_s: float) -> Best | None:
        """Return the best worker that is loading the model, or `ready` if that is no worse after adding `late_s`."""
        best, best_s = ready, math.inf if ready is None else ready[1].own_s + late_s
        for candidate in self._coming.to(request):
            cost, _ = considered[candidate] = self._costs.of(candidate, request)
            if cost.own_s < best_s:
                best, best_s = (candidate, cost), cost.own_s
        return best

    def _best_ready(self, request: PlacementRequest, considered: Considered) -> Best | None:
        """Return the best worker that has the model ready, or None."""
        holders = self._ready.get(request.model)
        if holders is None:
            return None
        first = lightest((holders,), self._rng, request.excluded) if request.excluded else holders.lightest(self._rng)
        if first is None:
            return None
        cost, estimate = considered[first] = self._costs.of(first, request)
        best = (first, cost)
        if request.priority == 0 or cost.queue_s <= 0 or not estimate.ahead:  # no request is ahead of it
            return best
        best_s, excluded = best[1].own_s, request.excluded
        for other in holders.near(NEAREST):
            if other is first or other.node_id in excluded:
                continue
            cost, _ = considered[other] = self._costs.of(other, request)
            own_s = cost.queue_s + cost.first_token_s  # no load or memory wait
            if own_s < best_s:
                best, best_s = (other, cost), own_s
        return best

    # --- workers that would have to load the model ---

    def _best_home(self, request: PlacementRequest, considered: Considered, weight: float) -> Best | None:
        """Choose the worker for a model's first replica.

        Until a service time is measured, slot contention is only a guess, so workers with free memory come first.
        """
        roomy = None if self._costs.estimates.is_service_known else self._homes.cheapest(request, considered, weight=weight, has_room=True)
        return roomy or self._homes.cheapest(request, considered, weight=weight) or self._anyone(request, considered)

    def _anyone(self, request: PlacementRequest, considered: Considered) -> Best | None:
        candidate = self._homes.least_loaded(request)
        if candidate is None:
            return None
        cost, _ = considered[candidate] = self._costs.of(candidate, request)
        return candidate, cost
