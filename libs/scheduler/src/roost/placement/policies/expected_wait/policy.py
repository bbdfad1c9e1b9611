"""The default policy: minimize the expected TTFT plus the delay caused to other requests. `decider.py` has the whole algorithm.

To save time, the policy looks further only while the best worker so far would make the request wait: first the workers with the
model ready (from an index), then those loading it, then a shortlist of those that could load it (`LoadPlacement`), which may miss the
optimum.

Weaknesses: without measurements or catalogue values it relies on defaults. Schedulers that each see part of the demand underestimate
eviction costs. Worker state older than a load time may list models that were already evicted.
"""

from __future__ import annotations

import math
from typing import ClassVar

from roost.placement.cost.costs import CostModel
from roost.placement.policies.choice import Best, Considered
from roost.placement.policies.expected_wait.conversations import Conversations, with_saving
from roost.placement.policies.expected_wait.late_binding import LateBinding
from roost.placement.policies.expected_wait.load_placement import LoadPlacement
from roost.placement.policies.expected_wait.pending_loads import PendingLoads
from roost.placement.policies.expected_wait.ready_workers import replicas_by_wait
from roost.placement.policies.policy import Choice, Deferral, Policy, QueueState
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.indexes import least_loaded_among
from roost.placement.state.load_index import pick_min

# Further workers to compare for a request with a priority or a LoRA adapter.
# At 4, priorities 7-9 wait 3-6% less, the overall wait is unchanged (20 workers at 80-90% utilization), and decisions are 20% slower.
EXTRA_CANDIDATES = 2
EMPTY_QUEUE = QueueState()


class ExpectedWait(Policy):
    """The default policy: chooses the worker with the lowest expected TTFT plus delay to other requests."""

    name: ClassVar = "expected-wait"
    because = "has the lowest expected cost"
    can_defer = True

    def __init__(self, fleet: Fleet, rng: Rng, costs: CostModel) -> None:
        self._fleet = fleet
        self._rng = rng
        self._costs = costs
        self._ready = replicas_by_wait(fleet, costs.estimates)
        self._load_placement = LoadPlacement(fleet, rng, costs, self._ready)
        self._pending_loads = PendingLoads(fleet)
        self._conversations = Conversations(fleet, costs)
        self._deferral = LateBinding(fleet, costs).deferral

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | Deferral | None:
        considered: Considered = {}
        best, rule = self._best_ready(request, considered), ""
        # otherwise no worker can be better
        if best is None or best[1].queue_s or (queue_state is not None and queue_state.backlog):
            ready, best = best, self._best(request, considered, EMPTY_QUEUE if queue_state is None else queue_state, best)
            if best is not None and not best[0].has_or_loads(request.model):
                is_due = queue_state is not None and queue_state.is_due
                rule = "starvation-deadline" if is_due else ""
                if ready is not None:
                    rule = "queue-replica"
        if best is None:
            return None
        if request.prefix or request.session:
            return self._choose_with_caches(request, queue_state, considered, best, rule)
        candidate, cost = best
        if queue_state is not None and (deferral := self._deferral(request, queue_state, candidate, cost)) is not None:
            return deferral
        return Choice(candidate, cost, considered, (), rule)

    def _choose_with_caches(
        self, request: PlacementRequest, queue_state: QueueState | None, considered: Considered, plain: Best, rule: str
    ) -> Choice | Deferral:
        """Finish the choice for a request that may continue a conversation. `plain` is the best worker if nothing is cached."""
        found, best = self._conversations.locate(request, plain[0]), plain
        if queue_state is None or not queue_state.backlog:
            weight = 1.0 if queue_state is None or request.model in plain[0].ready else max(1.0, queue_state.weight)
            best = self._conversations.best(request, found, considered, plain, weight)
            if request.model in best[0].ready:
                if request.session:
                    best = self._conversations.by_session(request, found, considered, best, plain[0])
                if best[0].node_id in (holders := found.replicas_to_outgrow()):
                    other = self._best_ready(request.excluding(holders), considered)
                    if other is not None and other[1].queue_s <= best[1].queue_s and other[0].outstanding <= best[0].outstanding:
                        best = other
        cached = found.with_trial_copy(best[0])
        if (cached is not None or best[0] is not plain[0]) and not self._fleet.rules.apply("prefix-affinity"):
            best, cached = plain, None
        candidate, cost = best
        # A request that stayed in the scheduler's queue would lose its place at the worker that has its cache.
        keeps_place = cached is not None and not cached.peer and request.model in candidate.ready and cost.queue_s <= cached.saved_s
        if queue_state is not None and (queue_state.backlog or not keeps_place):
            deferral = self._deferral(request, queue_state, candidate, cost)
            if deferral is not None:
                return deferral
        if cached is not None:
            cost = with_saving(cost, cached)
            considered[candidate] = cost, considered[candidate][1]
        is_by_cache = candidate is not plain[0] or (keeps_place and not rule)
        return Choice(candidate, cost, considered, (), "prefix-affinity" if is_by_cache else rule, cached)

    def on_placed(self, request: PlacementRequest, choice: Choice) -> None:
        if request.model not in choice.candidate.state.models:
            self.on_load_command(choice.candidate, request.model)
        if request.prefix or request.session:
            least = min([each.outstanding for each in choice.considered], default=choice.candidate.outstanding)
            self._conversations.record(choice.candidate, request, least)

    def loading_worker(self, request: PlacementRequest) -> Candidate | None:
        return next(self._pending_loads.workers_for(request), None)

    def on_load_command(self, candidate: Candidate, model: str) -> None:
        self._pending_loads.record(candidate, model)

    def _best(self, request: PlacementRequest, considered: Considered, queue_state: QueueState, holder: Best | None) -> Best | None:
        """Choose among workers that have the request's model, are loading it, or could load it. Return the best one and its cost.

        `holder` is the best of the workers that already have the model loaded, or None.
        """
        if (holder is None or holder[1].queue_s > 0) and self._pending_loads.may_have_load(request.model):
            holder = self._best_loading(request, considered, holder)
        if holder is None:
            return self._best_cold_start(request, considered, queue_state.weight)
        backlog = queue_state.over_share_backlog
        if backlog and (with_memory := self._replica_for_backlog(request, considered, backlog, holder)) is not None:
            return with_memory
        waits_s = holder[1].queue_s + holder[1].load_s
        if queue_state.backlog:
            waits_s += self._costs.backlog_s(holder[0], request.model, queue_state.backlog)
        return self._replica_or(holder, request, considered, waits_s) if waits_s else holder

    def _replica_or(self, holder: Best, request: PlacementRequest, considered: Considered, waits_s: float) -> Best:
        """Choose between queueing at an existing replica and loading a new one, and return the worker with the lower cost.

        `holder` is the best worker that has the model or is loading it. The request would wait `waits_s` seconds there.
        """
        worth_s = waits_s + holder[1].first_token_s
        # Skip the search if even the bare load time exceeds the wait.
        if worth_s <= self._costs.estimates.replica_load_s(holder[0], request.model) or not self._fleet.can_add_replica(request.model):
            return holder
        replica = self._load_placement.cheapest(request, considered, worth_s - holder[1].load_s)
        return replica if replica is not None and self._fleet.rules.apply("queue-replica") else holder

    def _replica_for_backlog(self, request: PlacementRequest, considered: Considered, backlog: int, holder: Best) -> Best | None:
        """Find a worker that can shorten the model's queue by loading another replica into free memory, or return None.

        Used when the request's tenant has exceeded its fair share of worker time, and so may not evict other models.
        """
        candidate, cost = holder
        if not cost.queue_s or not self._fleet.can_add_replica(request.model):
            return None
        last_s = cost.own_s + self._costs.backlog_s(candidate, request.model, backlog)
        return self._load_placement.cheapest(request, considered, last_s, without_eviction=True)

    # --- workers that have the model or are loading it ---

    def _best_loading(self, request: PlacementRequest, considered: Considered, ready: Best | None) -> Best | None:
        """Check whether a worker that is still loading the request's model would give a lower TTFT, and return the best worker.

        `ready` is the worker to beat: the best one that already has the model loaded, or None.
        """
        best, best_s = ready, math.inf if ready is None else ready[1].own_s
        for candidate in self._pending_loads.workers_for(request):
            cost, _ = considered[candidate] = self._costs.of(candidate, request)
            if cost.own_s < best_s:
                best, best_s = (candidate, cost), cost.own_s
        return best

    def _best_ready(self, request: PlacementRequest, considered: Considered) -> Best | None:
        """Return the best worker that has the model ready, or None."""
        holders = self._ready.get(request.model)
        if holders is None:
            return None
        first = pick_min((holders,), self._rng, request.excluded) if request.excluded else holders.pick_min(self._rng)
        if first is None:
            return None
        cost, estimate = considered[first] = self._costs.of(first, request)
        best = (first, cost)
        if request.adapter:
            best = self._best_with_adapter(request, considered, best)
        if request.priority == 0 or cost.queue_s <= 0 or not estimate.ahead:  # no request is ahead of it
            return best
        best_s, excluded = best[1].own_s, request.excluded
        for other in holders.near_min(EXTRA_CANDIDATES):
            if other is first or other.node_id in excluded:
                continue
            cost, _ = considered[other] = self._costs.of(other, request)
            own_s = cost.queue_s + cost.first_token_s  # no load or memory wait
            if own_s < best_s:
                best, best_s = (other, cost), own_s
        return best

    def _best_with_adapter(self, request: PlacementRequest, considered: Considered, best: Best) -> Best:
        """Return a worker that has the request's LoRA adapter loaded if the request would start sooner there, else `best`."""
        with_adapter = self._fleet.storage.loaded_adapters.of(request.adapter)
        for other in least_loaded_among(self._fleet, with_adapter, request, self._rng)[:EXTRA_CANDIDATES]:
            if request.model in other.ready and other not in considered:
                cost, _ = considered[other] = self._costs.of(other, request)
                if cost.own_s < best[1].own_s:
                    best = (other, cost)
        return best

    # --- workers that would have to load the model ---

    def _best_cold_start(self, request: PlacementRequest, considered: Considered, weight: float) -> Best | None:
        """Choose the worker that should load a model that is not loaded anywhere yet.

        Until a request duration has been measured, the cost of an eviction is only a guess, so workers with free memory are preferred.
        """
        with_memory: Best | None = None
        if not self._costs.estimates.is_service_known and self._fleet.rules.apply("free-memory-first"):
            with_memory = self._load_placement.cheapest(request, considered, weight=weight, without_eviction=True)
        return with_memory or self._load_placement.cheapest(request, considered, weight=weight) or self._least_loaded(request, considered)

    def _least_loaded(self, request: PlacementRequest, considered: Considered) -> Best | None:
        candidate = self._load_placement.least_loaded(request)
        if candidate is None:
            return None
        cost, _ = considered[candidate] = self._costs.of(candidate, request)
        return candidate, cost
