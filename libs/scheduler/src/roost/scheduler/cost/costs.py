"""Estimate the cost, in seconds, of sending a request to a worker: its own wait, plus the delay that it causes other requests."""

import math
from dataclasses import replace
from typing import Final

from roost.cluster.decision import Cost, PlacementRequest
from roost.cluster.prefix import BLOCK_BYTES, TextBytes
from roost.cluster.work import NO_WORK, ModelWork, ServerSpeeds, TypicalRequest
from roost.cluster.worker_state import ModelStatus
from roost.scheduler.cost import work
from roost.scheduler.cost.caches import CacheLocations
from roost.scheduler.cost.demand import Demand
from roost.scheduler.cost.eviction import EvictionCosts
from roost.scheduler.cost.memory import EvictionForecast
from roost.scheduler.cost.neighbours import requests_if_alone, running_beside
from roost.scheduler.cost.queueing_theory import mean_queue
from roost.scheduler.cost.surplus_memory import MemoryClaims
from roost.scheduler.cost.work import Prospect, queued_share
from roost.scheduler.cost.workloads import UNMEASURED_TURN_TOKENS, scaled
from roost.scheduler.state.candidate import Candidate, Estimate, Group
from roost.scheduler.state.fleet import Fleet

SHORT_PROMPT: Final = TextBytes(BLOCK_BYTES // 2)  # a prompt without hashes is shorter than a block
CACHE_TTL_S = 0.05  # one report interval; recounting for every cost would be O(queues)
USEFUL_CONTEXT_TOKENS = 32_768  # few chats outgrow this, and an agent's first turns fit

Priced = tuple[Cost, Estimate]


class Prospects:
    """Builds prospects."""

    def __init__(self, fleet: Fleet, eviction: EvictionCosts) -> None:
        estimates = eviction.estimates
        self._eviction = eviction
        self._fleet = fleet
        self._tuning = fleet.tuning
        self._estimates = estimates
        self._workloads = estimates.workloads
        self._last_lengths: tuple[PlacementRequest, TypicalRequest, float, float] | None = None  # a decision prices several replicas

    def has_work(self, request: PlacementRequest) -> bool:
        """Return whether the request's time can be told from its tokens. If not, only the workers' slots are priced."""
        if request.prefix or request.session or request.model in self._workloads.typical:
            return True
        return self._fleet.has_gpus_and_cpus and self._estimates.runs_locally(request.model)

    def speeds_on(self, candidate: Candidate, model: str) -> ServerSpeeds:
        """Return the speeds to expect of a worker. Until any has been measured, a CPU is taken to be slower than a GPU beside it."""
        speeds = self._measured_speeds(candidate, model)
        if model in self._workloads.typical or candidate.state.pools:
            return speeds
        if not (self._fleet.has_gpus_and_cpus and self._estimates.runs_locally(model)):
            return speeds
        return scaled(speeds, self._tuning.cpu_slowdown_factor, self._tuning.cpu_slowdown_factor)

    def _measured_speeds(self, candidate: Candidate, model: str) -> ServerSpeeds:
        """Return `Workloads.speeds_on`, which stays the same until some worker reports new speeds for the model."""
        pooled = self._workloads.pooled_speeds(model, is_gpu=bool(candidate.state.pools))
        timing = candidate.state.timings.get(model)
        known = candidate.speeds.get(model)
        if known is None or known[0] is not pooled or known[1] is not timing:
            if timing is None:
                return pooled
            known = candidate.speeds[model] = pooled, timing, self._workloads.speeds_on(candidate.state, model)
        return known[2]

    def typical_of(self, candidate: Candidate, model: str) -> TypicalRequest:
        """Return the model's typical request. Until a worker has reported it, its response fills the service time."""
        typical = self._workloads.typical.get(model)
        if typical is not None:
            return typical
        answer_tokens = self._estimates.model_service_s(candidate, model) / self._tuning.default_step_s
        tokens = UNMEASURED_TURN_TOKENS
        return TypicalRequest(0, tokens, tokens, answer_tokens, self._tuning.default_return_share, tokens)

    def of(self, candidate: Candidate, request: PlacementRequest, caches: CacheLocations | None, now: float) -> Prospect:
        """Return the request's prospect on a worker. `caches` says where its prompt is cached, if that is known."""
        model = request.model
        speeds = self.speeds_on(candidate, model)
        typical = self.typical_of(candidate, model)
        last = self._last_lengths
        if last is None or last[0] is not request or last[1] is not typical:
            last = self._last_lengths = self._lengths(request, typical)
        _, _, prompt_tokens, answer_tokens = last
        work = _work_on(candidate, model, speeds, prompt_tokens, now)
        cached = None if caches is None else caches.on(candidate, speeds)
        cached_tokens = 0 if cached is None else min(cached.tokens, prompt_tokens)
        sharers = 0 if caches is None else caches.match.branches
        is_resident = caches is not None and caches.has_last_turn(candidate.place)
        running = queued_share(work) * self._running_beside(candidate, model)
        if is_resident and candidate.outstanding == 1 and work.conversations <= 1 and len(candidate.statuses) == 1:
            running = max(0.0, running - 1.0)  # that is its own last turn, whose end has yet to be reported
            work = work._replace(prefill_s=0.0, batch_tokens=0)
        return Prospect(
            speeds,
            typical,
            work,
            running,
            prompt_tokens,
            answer_tokens,
            typical.return_share if request.prefix else 0.0,
            cached_tokens,
            0.0 if cached is None else cached.saved_s,
            is_resident,
            caches.size.tokens(caches.match.length) if caches is not None and caches.is_cacheable else 0,
            sharers,
            caches is not None and caches.sessions_replica == candidate.place,
        )

    def _lengths(self, request: PlacementRequest, typical: TypicalRequest) -> tuple[PlacementRequest, TypicalRequest, float, float]:
        """Return the arguments, followed by the expected tokens of the prompt and of the response."""
        prompt_tokens = self.prompt_tokens(request) or typical.prompt_tokens
        if typical.answer_tokens >= 1.0 and not (request.prefix or request.input_bytes or request.prompt_tokens):
            prompt_tokens = min(prompt_tokens, self._workloads.token_size(request.model).tokens(SHORT_PROMPT))
        return request, typical, prompt_tokens, max(1.0, min(request.max_tokens or typical.answer_tokens, typical.answer_tokens))

    def prompt_tokens(self, request: PlacementRequest) -> int:
        """Return the length of the request's prompt or input, or 0 if it is short or unknown."""
        length = request.prefix_bytes or len(request.prefix) * BLOCK_BYTES
        typical = self._workloads.typical.get(request.model)
        if not length and typical is not None and typical.token_bytes:  # until then, the bytes may be those of a recording
            length = request.input_bytes
        return self._workloads.token_size(request.model).tokens(TextBytes(length)) or request.prompt_tokens

    def context_tokens(self, request: PlacementRequest) -> float:
        """Return the context that the request is expected to need. The texts of an embedding each have their own."""
        if not request.prefix:
            return request.prompt_tokens
        typical = self._workloads.typical.get(request.model)
        answer_tokens = 0.0 if typical is None else min(request.max_tokens or typical.answer_tokens, typical.answer_tokens)
        return max(request.prompt_tokens, self.prompt_tokens(request) + answer_tokens)

    def _running_beside(self, candidate: Candidate, model: str) -> float:
        host = candidate.host
        if not (host.outstanding or host.state.shared_ram_id):
            return 0.0
        replica = candidate.replica_of(model)
        if (alone := requests_if_alone(host, replica)) >= 0:
            return alone
        status = candidate.state.models.get(model)
        is_placed = status is not None and status.footprint is not None
        wanted = self._eviction.likely_footprint(candidate, model) if host.state.pools and not is_placed else None
        return running_beside(self._fleet, host, replica, wanted)


def _work_on(candidate: Candidate, model: str, speeds: ServerSpeeds, prompt_tokens: float, now: float) -> ModelWork:
    """Return a server's work now: its last report, less the time since, and with the requests that are on their way."""
    status = candidate.state.models.get(model)
    work = None if status is None else status.work
    if work is None:
        sent = candidate.sent.get(model)
        work = NO_WORK if sent is None else sent.as_work(now)
    if not candidate.outstanding:
        return work if not work.prefill_s else work._replace(prefill_s=0.0)
    prefill_s = max(0.0, work.prefill_s - candidate.entry.age_s(now)) if work.prefill_s else 0.0
    batch_tokens = float(work.batch_tokens)
    if status is not None and not batch_tokens:  # gossip gives only the number of requests
        mean_tokens = work.conversation_tokens / work.conversations if work.conversations else prompt_tokens
        batch_tokens = _running(candidate, status, work) * mean_tokens
    if status is not None and status.queued and model not in candidate.ready:  # they are taken to be like this one
        prefill_s += status.queued * speeds.prefill_s(0.0, prompt_tokens)
        batch_tokens += status.queued * prompt_tokens
    reserved = candidate.reserved.work.get(model)
    if reserved is not None:
        prefill_s += queued_share(work) * reserved.prefill_s
        batch_tokens += reserved.prompt_tokens
    return ModelWork(
        prefill_s,
        round(batch_tokens),
        work.cache_tokens,
        work.conversations,
        work.conversation_tokens,
        work.parallel_share,
        work.confirmed_wait_s,
    )


def _running(candidate: Candidate, status: ModelStatus, work: ModelWork) -> float:
    """Estimate how many of a worker's running requests are one model's. Gossip says only whether it has any."""
    state = candidate.state
    if len(candidate.statuses) == 1:
        return state.busy_slots
    return min(state.busy_slots, max(status.in_flight, work.conversations)) if status.in_flight else 0.0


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
        self.claims = MemoryClaims(fleet, eviction)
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
        adapter_s = estimates.loads.adapter_load_s(candidate, request.adapter) if request.adapter else 0.0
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
            crowding_s += self.eviction.sleepers_delay_s(candidate, model)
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
        load_s = min(
            self.estimates.loads.full_load_s(candidate, model), self.estimates.loads.disk_load_s(candidate, model)
        )  # a fetch holds nothing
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
