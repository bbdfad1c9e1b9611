"""Estimate the cost, in seconds, of sending a request to a worker: its own wait, plus the delay that it causes other requests."""

import math
from dataclasses import replace

from roost.cluster.decision import Cost
from roost.cluster.request import PlacementRequest
from roost.placement.cost import work
from roost.placement.cost.caches import CacheLocations
from roost.placement.cost.demand import Demand
from roost.placement.cost.eviction import EvictionCosts
from roost.placement.cost.memory import EvictionForecast
from roost.placement.cost.prospects import Prospects
from roost.placement.cost.queueing_theory import mean_queue
from roost.placement.state.candidate import Candidate, Estimate, Group
from roost.placement.state.fleet import Fleet

CACHE_TTL_S = 0.05  # one report interval; recounting for every cost would be O(queues)
USEFUL_CONTEXT_TOKENS = 32_768  # few chats outgrow this, and an agent's first turns fit

Priced = tuple[Cost, Estimate]


class Backlog:
    """Counts the requests in the scheduler's queues that a given worker could serve. Counts are cached for CACHE_TTL_S."""

    def __init__(self, demand: Demand) -> None:
        self._demand = demand
        self._as_of = -math.inf
        self._queued: dict[str, int] = {}
        self._sums: dict[Group, int] = {}

    def for_other_models(self, model: str, candidate: Candidate, now: float) -> int:
        """Count the requests in the scheduler's queues that this worker could serve, leaving out those for `model`."""
        if not 0 <= now - self._as_of <= CACHE_TTL_S:
            self._as_of, self._queued, self._sums = now, dict(self._demand.queued_by_model), {}
        group = candidate.group
        waiting = self._sums.get(group)
        if waiting is None:
            waiting = self._sums[group] = sum([self._waiting(name, group) for name in self._queued])
        for name in candidate.state.failing:
            if isinstance(name, str) and name != model:
                waiting -= self._waiting(name, group)
        return waiting - self._waiting(model, group)

    def _waiting(self, model: str, group: Group) -> int:
        return self._queued.get(model, 0) if group.is_open or model in group.loadable else 0


class CostModel:
    """Computes the `Cost` in seconds of sending a request to a worker: its own wait plus the delay to other requests."""

    def __init__(self, fleet: Fleet, eviction: EvictionCosts) -> None:
        self._tuning = fleet.tuning
        self.eviction = eviction
        self.estimates = eviction.estimates
        self.demand = eviction.demand
        self.prospects = Prospects(fleet, eviction)
        self._fleet = fleet
        self._backlog = Backlog(eviction.demand)

    @property
    def now(self) -> float:
        """The scheduler's clock time, in seconds, for the routing decision being made."""
        return self.eviction.now

    def of(
        self, candidate: Candidate, request: PlacementRequest, at_most: float = math.inf, caches: CacheLocations | None = None
    ) -> Priced:
        """Price sending the request to this worker now. Return the cost and the request's expected wait.

        `caches` says where its prompt is cached. To save time, the calculation may stop early once the cost reaches `at_most`.
        """
        estimates, model = self.estimates, request.model
        estimate = estimates.of(candidate, request, self.eviction.now)
        adapter_s = estimates.adapter_load_s(candidate, request.adapter) if request.adapter else 0.0
        if self.prospects.has_work(request):
            cost = self._with_work(candidate, request, caches, estimate, adapter_s)
        else:
            first_token_s = self._tuning.prefill_share * estimates.model_service_s(candidate, model)
            cost = Cost(estimate.wait_s, 0.0, 0.0, 0.0, first_token_s + adapter_s)
        if estimate.load_s is None:
            return cost, estimate
        return self._with_load(candidate, model, estimate, estimate.load_s, cost, at_most)

    def _with_work(
        self, candidate: Candidate, request: PlacementRequest, caches: CacheLocations | None, estimate: Estimate, adapter_s: float
    ) -> Cost:
        """Price the request's work, as if the model were ready."""
        tuning = self._tuning
        prospect = self.prospects.of(candidate, request, caches, self.eviction.now)
        prefill_s = work.prefill_s(prospect)
        slot_wait_s = estimate.wait_s - (estimate.load_s or 0.0)
        return Cost(
            queue_s=estimate.wait_s,
            first_token_s=prefill_s + adapter_s,
            ahead_s=max(0.0, work.ahead_s(prospect) - slot_wait_s),  # the server works while the request waits for a slot
            answer_s=work.answer_s(prospect),
            batch_s=work.batch_s(prospect, prefill_s, tuning),
            displacement_s=work.displacement_s(prospect, tuning),
            later_turns_s=work.later_turns_s(prospect, tuning),
            reuse_s=work.reuse_s(prospect, tuning),
        )

    def _with_load(self, candidate: Candidate, model: str, estimate: Estimate, load_s: float, ready: Cost, at_most: float) -> Priced:
        """Add a model load to the price `ready`."""
        queue_s = estimate.wait_s - load_s if estimate.wait_s > load_s else 0.0
        if estimate.is_loading or candidate.reserved.by_model.get(model):
            return ready.with_load(queue_s, load_s), estimate
        load_s, memory_s = load_s - estimate.memory_s, estimate.memory_s
        work_s = ready.first_token_s + ready.ahead_s + ready.running_s
        if queue_s + load_s + memory_s + work_s >= at_most:
            return ready.with_load(queue_s, load_s, memory_s), estimate
        forecast = self.eviction.forecast_for(candidate, model)
        memory_s = max(memory_s, forecast.memory_s - estimate.fetch_s)
        if forecast.unload_s:  # counted as load time: unlike a wait for memory, it does not shrink while the request stays queued
            ready_s = load_s + estimate.memory_s + forecast.unload_s
            queue_s, load_s = max(0.0, queue_s - forecast.unload_s), load_s + forecast.unload_s
            estimate = replace(estimate, wait_s=ready_s + queue_s, load_s=ready_s)
        eviction_s = forecast.eviction_s
        if forecast.freed_slots and self.demand.queued_by_model:
            backlog_s = self._backlog_delay_s(candidate, model, load_s - estimate.fetch_s, forecast)
            eviction_s += self._fleet.rules.charge("backlog-cost", backlog_s)
        crowding_s = 0.0
        if queue_s + load_s + memory_s + work_s + eviction_s < at_most:
            crowding_s = self._fleet.rules.charge("crowding-cost", self.crowding_s(candidate, model, load_s, forecast))
        crowding_s += self._short_context_s(candidate, model, load_s)
        return ready.with_load(queue_s, load_s, memory_s, eviction_s, crowding_s), estimate

    def _short_context_s(self, candidate: Candidate, model: str, load_s: float) -> float:
        """Return the expected time of a second load, for the prompts that a model's first replica would be too short for."""
        contexts = self._fleet.contexts.of(model)
        tokens = contexts.shorter.get(candidate.node_id)
        if tokens is None or self._fleet.has_ready(model):
            return 0.0
        typical = self.estimates.workloads.typical.get(model)
        wanted_tokens = max(USEFUL_CONTEXT_TOKENS, 0.0 if typical is None else 2.0 * (typical.prompt_tokens + typical.answer_tokens))
        return load_s * max(0.0, 1.0 - tokens / min(contexts.longest, wanted_tokens))

    def _backlog_delay_s(self, candidate: Candidate, model: str, load_s: float, forecast: EvictionForecast) -> float:
        """Estimate the total delay to other models' queued requests while this worker swaps models instead of serving them.

        The delay grows with the queues, so a busy cluster swaps models less often.
        """
        idle_share = min(1.0, forecast.freed_slots / candidate.host.state.slots) / len(self._fleet)  # share of the whole cluster
        return self._tuning.backlog_cost_weight * self._backlog.for_other_models(model, candidate, self.now) * idle_share * load_s

    def request_charge_s(self, candidate: Candidate, model: str, *, loads: bool) -> float:
        """Return the seconds to add to a tenant's fair-share usage for a request: its run time, plus the cost of any load it causes."""
        service_s = self.estimates.model_service_s(candidate, model)
        return service_s + self.load_charge_s(candidate, model) if loads else service_s

    def load_charge_s(self, candidate: Candidate, model: str) -> float:
        """Return the seconds to add to a tenant's fair-share usage for a model load: the load time plus the delay from evictions."""
        load_s = min(self.estimates.full_load_s(candidate, model), self.estimates.disk_load_s(candidate, model))  # a fetch holds nothing
        return load_s + self.eviction.forecast_for(candidate, model).eviction_s

    def crowding_s(self, candidate: Candidate, model: str, load_s: float, forecast: EvictionForecast) -> float:
        """Estimate the delay from sharing this worker: the total time that requests for `model` would queue behind other models."""
        service_s, slots = self.estimates.model_service_s(candidate, model), candidate.state.slots
        busy = max(0.0, self.eviction.utilization(candidate) - forecast.freed_slots / slots)
        requests = self.demand.rate(model, self.eviction.now) * load_s
        # Other models' queued requests that still need this worker once the load has finished.
        late_s = max(0.0, self.other_queues_s(candidate, model) - load_s) if self.demand.queued_by_model else 0.0
        return requests * mean_queue(busy) * service_s / slots + (1.0 + requests) * late_s

    def backlog_s(self, holder: Candidate, model: str, backlog: int) -> float:
        """Estimate the seconds that a worker needs to serve its share of the requests queued in the scheduler.

        `backlog` counts the requests for `model`, which are split among its replicas. Requests for the worker's other models are added.
        """
        slots = holder.slots_for(model) * max(1, self._fleet.replica_count(model))
        return backlog * self.estimates.model_service_s(holder, model) / slots + self.other_queues_s(holder, model)

    def other_queues_s(self, candidate: Candidate, model: str) -> float:
        """Estimate how long the worker will be busy with the requests that the scheduler has queued for its other loaded models."""
        queued, uses = self.demand.queued_by_model, self.eviction.prices.usage
        resident = queued.keys() & candidate.state.models.keys()
        others = ((queued[other], uses(candidate, other)) for other in resident if other != model and other not in candidate.fetching)
        return math.fsum(waiting * use.service_s / max(1, use.replicas) for waiting, use in others) / candidate.state.slots
