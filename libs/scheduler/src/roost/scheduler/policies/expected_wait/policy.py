"""The default policy: send each request to the worker with the lowest price in seconds. `decider.py` has the whole algorithm.

1. Filter. Shortlist the workers that have the model ready (`replicas.py`). Only if the request would wait on the best of them, add those
   that are loading the model, and then those that could load it (`load_placement.py`). A shortlist may miss the optimum.
2. Price each of them (`cost/costs.py`), with what it has of the prompt in its cache (`conversations.py`).
3. Bind the request to the cheapest, or let it wait in the scheduler's queue (`late_binding.py`). A model without a replica does not
   wait for memory that a spare replica holds (`cost/surplus_memory.py`).

Weaknesses: without measurements or catalogue values it relies on defaults. Schedulers that each see part of the demand underestimate
eviction costs. Worker state older than a load time may list models that were already evicted.
"""

import math
from typing import ClassVar

from roost.cluster.decision import CachedPrompt, Cost, PlacementRequest
from roost.cluster.rng import Rng
from roost.scheduler.cost.caches import CacheLocations
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.cost.surplus_memory import CLAIM_RULE
from roost.scheduler.policies.choice import Best, Choice, Considered, Deferral, QueueState
from roost.scheduler.policies.expected_wait.conversations import Conversations
from roost.scheduler.policies.expected_wait.late_binding import LateBinding
from roost.scheduler.policies.expected_wait.load_placement import LoadPlacement
from roost.scheduler.policies.expected_wait.pending_loads import PendingLoads
from roost.scheduler.policies.expected_wait.replicas import ReadyReplicas, replicas_by_wait
from roost.scheduler.policies.policy import Policy
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

EMPTY_QUEUE = QueueState()


class ExpectedWait(Policy):
    """The default policy: chooses the worker with the lowest expected time for the request plus delay to other requests."""

    name: ClassVar = "expected-wait"
    because = "has the lowest expected cost"
    can_defer = True

    def __init__(self, fleet: Fleet, rng: Rng, costs: CostModel) -> None:
        self._fleet = fleet
        self._costs = costs
        by_wait = replicas_by_wait(fleet, costs.estimates)
        self._replicas = ReadyReplicas(fleet, rng, costs, by_wait)
        self._load_placement = LoadPlacement(fleet, rng, costs, by_wait)
        self._pending_loads = PendingLoads(fleet)
        self._conversations = Conversations(fleet, costs)
        self._deferral = LateBinding(fleet, costs).deferral

    def choose(self, request: PlacementRequest, queue_state: QueueState | None = None) -> Choice | Deferral | None:
        queue = queue_state or EMPTY_QUEUE
        considered: Considered = {}
        caches = self._locate(request) if request.prefix or request.session else None

        best = ready = self._replicas.cheapest(request, caches, considered)
        if ready is None or ready.cost.queue_s or ready.cost.contention_s or queue.backlog:
            best = self._with_loads(request, caches, considered, queue, ready)
        if best is None:
            return None
        if 0 < request.deadline_s < _wait_s(best.cost):
            best = _cheapest_in_time(request, considered) or best

        cached = None
        if caches is not None:
            cached = caches.with_trial_copy(best.worker, self._costs.prospects.speeds_on(best.worker, request.model))
        if queue_state is not None and (queue.backlog or not _keeps_place(request, best, cached)):
            deferral = self._deferral(request, queue_state, best.worker, best.cost)
            if ready is None:
                deferral = self._displacement(request, queue_state, best, is_deferred=deferral is not None) or deferral
            if deferral is not None:
                return deferral
        return Choice(best.worker, best.cost, considered, (), _rule_of(request, queue, best, ready, cached), cached, caches)

    def on_placed(self, request: PlacementRequest, choice: Choice) -> None:
        if request.model not in choice.candidate.state.models:
            self.on_load_command(choice.candidate, request.model)
        if request.prefix or request.session:
            self._conversations.record(choice.candidate, request, choice.caches)
        if request.tenant is not None:
            self._costs.claims.record_use(request.model, request.tenant)

    def loading_worker(self, request: PlacementRequest) -> Candidate | None:
        return next(self._pending_loads.workers_for(request), None)

    def on_load_command(self, candidate: Candidate, model: str) -> None:
        self._pending_loads.record(candidate, model)

    def _locate(self, request: PlacementRequest) -> CacheLocations | None:
        caches = self._conversations.locate(request)
        if not caches.holders():
            return caches
        is_enabled = self._fleet.rules.apply("prefix-affinity")
        return caches if is_enabled else None

    # --- workers that are loading the model, or could load it ---

    def _displacement(self, request: PlacementRequest, queue: QueueState, best: Best, *, is_deferred: bool) -> Deferral | None:
        """Have a model's first replica loaded in place of replicas with a lesser claim, if `best` means a wait or evicts a model in use.

        A request cannot name busy victims, so the load is a command, and the request joins it once it is reported. If no load begins,
        the request's next try is decided by prices alone. So is a prompt that looks too long, which a worker counts before it loads.
        """
        model, claims, lookahead_s = request.model, self._costs.claims, self._fleet.tuning.lookahead_s
        if queue.held_by == CLAIM_RULE:
            # A request that overtook the command would let the worker choose the victims.
            is_on_its_way = any(each.node_id == best.worker.node_id for each in self._fleet.about_to_load(model))
            return Deferral(lookahead_s, best.cost, rule=CLAIM_RULE) if is_on_its_way else None
        has_replica = self._fleet.replica_count(model) > 0 or best.worker.has_or_loads(model)
        if has_replica or queue.backlog or not queue.can_send_commands:
            return None
        is_one_prompt = bool(request.prefix or request.prompt_tokens)  # each text of an embedding has a context of its own
        if is_one_prompt and self._costs.prospects.prompt_tokens(request) >= self._fleet.contexts.of(model).longest:
            return None
        if not (is_deferred or best.cost.memory_s > lookahead_s or claims.would_evict_model_in_use(best.worker, model)):
            return None
        # An outnumbered tenant's request is sent at once, and the worker lets it pass the other tenant's backlog, as no command does.
        only_spares = request.tenant is None or queue.is_new or queue.is_outnumbered
        found = claims.displacement_for(request, only_spares=only_spares)
        if found is None:
            return None
        return Deferral(lookahead_s, best.cost, found.worker.place, CLAIM_RULE, in_place_of=found.victims)

    def _with_loads(
        self, request: PlacementRequest, caches: CacheLocations | None, considered: Considered, queue: QueueState, ready: Best | None
    ) -> Best | None:
        """Return the cheapest worker of all. `ready` is the cheapest one that has the model ready, or None."""
        holder = ready
        would_wait = ready is None or ready.cost.queue_s or ready.cost.contention_s
        if would_wait and self._pending_loads.may_have_load(request.model):
            holder = self._cheapest_loading(request, caches, considered, ready)
        if holder is None:
            return self._cheapest_cold_start(request, caches, considered, queue.weight)
        if queue.over_share_backlog:
            with_memory = self._replica_for_backlog(request, considered, queue.over_share_backlog, holder)
            if with_memory is not None:
                return with_memory
        return self._cheapest_replica(request, caches, considered, queue, holder) or holder

    def _cheapest_loading(
        self, request: PlacementRequest, caches: CacheLocations | None, considered: Considered, ready: Best | None
    ) -> Best | None:
        """Return the cheapest worker that is loading the model if its load is no further wait, and otherwise `ready`."""
        best = ready
        first_token_s = math.inf if ready is None else ready.cost.own_s
        for candidate in self._pending_loads.workers_for(request):
            cost, _ = considered[candidate] = self._costs.of(candidate, request, math.inf, caches)
            is_prompt = cost.own_s < first_token_s or _wait_s(cost) <= self._fleet.tuning.lookahead_s
            if is_prompt and (best is None or cost.total_s < best.cost.total_s):
                best = Best(candidate, cost)
        return best

    def _cheapest_replica(
        self, request: PlacementRequest, caches: CacheLocations | None, considered: Considered, queue: QueueState, holder: Best
    ) -> Best | None:
        """Return a worker on which a new replica is cheaper than `holder`, which has the model or is loading it. Otherwise return None.

        The request would wait for that load, so only its own wait can justify it. A server that already runs needs no load.
        """
        model, cost = request.model, holder.cost
        backlog_s = self._costs.backlog_s(holder.worker, model, queue.backlog) if queue.backlog else 0.0
        wait_s = cost.queue_s + cost.load_s + cost.ahead_s + backlog_s
        load_s = self._costs.estimates.loads.replica_load_s(holder.worker, model)
        is_running = cost.contention_s > 0 and load_s <= self._fleet.tuning.lookahead_s
        may_pay = wait_s > 0 and load_s < wait_s + min(cost.first_token_s, self._costs.estimates.model_service_s(holder.worker, model))
        if not ((is_running or may_pay) and self._fleet.can_add_replica(model)) or self._may_wait_for_itself(model, queue, holder.worker):
            return None
        at_most_s = cost.total_s - cost.load_s + backlog_s
        replica = self._load_placement.cheapest(request, considered, at_most_s, caches=caches)
        if replica is None:
            return None
        is_enabled = self._fleet.rules.apply("queue-replica")
        return replica if is_enabled else None

    def _may_wait_for_itself(self, model: str, queue: QueueState, holder: Candidate) -> bool:
        """Return whether the request ahead may be the caller's own last one, whose end has yet to be reported."""
        has_waited = queue.backlog > 0 or queue.oldest_s >= self._fleet.tuning.lookahead_s
        if has_waited or holder.reserved.by_model.get(model, 0) > 1:
            return False
        return self._fleet.has_one_caller(model)

    def _replica_for_backlog(self, request: PlacementRequest, considered: Considered, backlog: int, holder: Best) -> Best | None:
        """Find a worker that can shorten the model's queue by loading another replica into free memory, or return None.

        Used when the request's tenant has exceeded its fair share of worker time, and so may not evict other models.
        """
        if not holder.cost.queue_s or not self._fleet.can_add_replica(request.model):
            return None
        last_s = holder.cost.own_s + holder.cost.running_s + self._costs.backlog_s(holder.worker, request.model, backlog)
        return self._load_placement.cheapest(request, considered, last_s, without_eviction=True)

    def _cheapest_cold_start(
        self, request: PlacementRequest, caches: CacheLocations | None, considered: Considered, weight: float
    ) -> Best | None:
        """Choose the worker that should load a model that is not loaded anywhere yet.

        Until a request duration has been measured, the cost of an eviction is only a guess, so workers with free memory are preferred.
        """
        placement = self._load_placement
        is_guess = not self._costs.estimates.is_service_known
        prefers_free_memory = is_guess and self._fleet.rules.apply("free-memory-first")
        best = None
        if prefers_free_memory:
            best = placement.cheapest(request, considered, weight=weight, without_eviction=True, caches=caches)
        best = best or placement.cheapest(request, considered, weight=weight, caches=caches)
        best = best or placement.cheapest(request, considered, weight=weight, ignores_claims=True, caches=caches)
        if best is not None:
            return best
        candidate = placement.least_loaded(request)
        if candidate is None:
            return None
        cost, _ = considered[candidate] = self._costs.of(candidate, request, math.inf, caches)
        return Best(candidate, cost)


def _wait_s(cost: Cost) -> float:
    """Return the time until the request's own prefill begins."""
    return cost.own_s - cost.first_token_s


def _cheapest_in_time(request: PlacementRequest, considered: Considered) -> Best | None:
    """Return the cheapest of the priced replicas that can start the request before its deadline, or None."""
    ready = [Best(candidate, cost) for candidate, (cost, _) in considered.items() if request.model in candidate.ready]
    in_time = [each for each in ready if _wait_s(each.cost) <= request.deadline_s]
    return min(in_time, key=lambda each: each.cost.total_s, default=None)


def _keeps_place(request: PlacementRequest, best: Best, cached: CachedPrompt | None) -> bool:
    """Return whether the request should queue at the worker that has its cache. In the scheduler's queue it would lose its place there."""
    if cached is None or cached.peer or request.model not in best.worker.ready:
        return False
    return best.cost.queue_s <= cached.saved_s


def _rule_of(request: PlacementRequest, queue: QueueState, best: Best, ready: Best | None, cached: CachedPrompt | None) -> str:
    """Name the rule that has decided, for `roost explain`. It is empty if the worker simply had the lowest price."""
    if not best.worker.has_or_loads(request.model):
        if ready is not None:
            return "queue-replica"
        if queue.is_due:
            return "starvation-deadline"
    return "prefix-affinity" if cached is not None and not cached.peer else ""
