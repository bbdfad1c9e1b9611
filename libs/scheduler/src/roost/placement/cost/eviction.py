"""Predict which models a worker would evict to load another, and how much that would delay other requests.

A worker evicts idle models before busy ones. Beyond that, the prediction assumes the lowest cost per byte first (`--eviction cost-aware`),
although workers default to LRU. With GPUs, only models on the GPUs or host memory that the new model needs are evicted. Memory belongs to
the worker, so a further replica's candidate is first replaced by its host, and a victim's name leads back to its own. Results are cached
until the worker's next report, for at most CACHE_TTL_S.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

from roost.cluster.memory.pools import Footprint
from roost.cluster.names import MAX_NAMED_VICTIMS
from roost.cluster.replica import Replica
from roost.cluster.values import value
from roost.cluster.work import NO_WORK
from roost.cluster.worker_state import AgentTasks
from roost.placement.cost.contention import destroyed_s, load_of
from roost.placement.cost.demand import eviction_delay_s, swap_delay_s
from roost.placement.cost.estimates import WaitEstimator
from roost.placement.cost.memory import EvictionCache, EvictionForecast, Residents, Victim
from roost.placement.cost.pooled_memory import ExpectedMemory, preference_of
from roost.placement.cost.queueing_theory import drain_s, finished_s, mean_waiting
from roost.placement.cost.shared_ram import SharedRamCosts, combined
from roost.placement.cost.turns import TaskHold
from roost.placement.request import PlacementRequest
from roost.placement.state.candidate import Candidate
from roost.placement.state.fleet import Fleet
from roost.placement.state.occupancy import unattributed_queue

CACHE_TTL_S = 0.5  # a rate with the shortest window changes by less than 2% in this time
LOAD_START_TIMEOUT_S = 0.2  # a load not reported by then is assumed not to happen: some clients never use their placement


@value
class ModelUsage:
    """A model's requests per second, its service time on one worker, and its number of ready replicas."""

    rate: float
    service_s: float
    replicas: int


NO_EVICTION = EvictionForecast(0.0, 0.0, 0.0)
_new_tuple = tuple.__new__  # twice as fast as the NamedTuple constructor


class EvictionCosts:
    """Estimates the delay that evicting a model causes other requests. Set the attribute `now` before each scheduling decision."""

    def __init__(self, fleet: Fleet, estimates: WaitEstimator) -> None:
        self._tuning = fleet.tuning
        self.estimates = estimates
        self.demand = estimates.demand
        self.shared_ram = SharedRamCosts(fleet, estimates)
        self.now = 0.0
        self._fleet = fleet

    def fits_without_eviction(self, candidate: Candidate, model: str) -> bool:
        """Return whether the model fits on the worker without an eviction."""
        if candidate.host.unpinned_pools:
            has_space = self._expected_memory(candidate.host).free.has_space_for(self.estimates.holding(candidate, model))
            return has_space and not self.shared_ram.lacks_ram(candidate, model)
        return self.estimates.size_bytes(candidate, model) <= self.free_bytes(candidate)

    def victims_for(
        self, candidate: Candidate, model: str, allowed: Iterable[Victim], avoided: tuple[int, ...] = ()
    ) -> Sequence[Victim] | None:
        """Return the models that the worker would evict to load `model`, taken in order from `allowed`. None if they free too little.

        The model may not use the GPUs in `avoided`.
        """
        if self.shared_ram.evicts_for_replica(candidate, model):
            return None
        if candidate.host.unpinned_pools:
            wanted = self.estimates.holding(candidate, model).avoiding(avoided)
            return self._expected_memory(candidate.host).victims_for(wanted, _of_others(allowed, candidate.replica_of(model)))
        missing_bytes = self.estimates.size_bytes(candidate, model) - self.free_bytes(candidate)
        if missing_bytes <= 0:
            return ()
        chosen = []
        for victim in allowed:
            chosen.append(victim)
            missing_bytes -= victim.size_bytes
            if missing_bytes <= 0:
                return chosen
        return None

    def likely_footprint(self, candidate: Candidate, model: str) -> Footprint | None:
        """Return the memory that a load would take. Among several GPUs, it has those that the worker would choose, if none must evict."""
        wanted, host = self.estimates.holding(candidate, model), candidate.host
        if len(host.unpinned_pools) <= 2:
            return wanted.footprint
        expected = self._expected_memory(host)
        placed = expected.placed.get(candidate.replica_of(model))
        return (placed or wanted.on(expected.free.gpus_for(wanted) or ())).footprint

    def costless_victims(self, candidate: Candidate) -> list[Victim]:
        """Return the worker's idle models whose eviction is expected to delay no request, in eviction order."""
        return [each for each in self.victims(candidate) if not each.is_protected and not each.cost_s]

    def fits_at_no_cost(self, candidate: Candidate, model: str) -> bool:
        """Return whether the model fits on the worker after evicting only idle models whose absence is expected to delay no request."""
        return self.victims_for(candidate, model, self.costless_victims(candidate)) is not None

    def reclaimable_bytes(self, candidate: Candidate) -> float:
        """Return the worker's free bytes, plus the bytes of its idle models whose eviction is expected to delay no request."""
        return self.free_bytes(candidate) + sum([each.size_bytes for each in self.costless_victims(candidate)])

    def surplus_replicas(self, candidate: Candidate, model: str) -> tuple[Replica, ...]:
        """Return the worker's idle models to evict first to fit `model`: those whose replicas elsewhere can carry their traffic."""
        if self.fits_without_eviction(candidate, model):
            return ()
        candidate = candidate.host
        # models with reservations last
        return tuple(sorted(self._residents(candidate).surplus, key=candidate.reserved.by_replica().__contains__))

    def may_be_evicted(self, candidate: Candidate, model: str) -> bool:
        """Return whether a loaded model may be evicted to make room for a load that the scheduler has just assigned to this worker."""
        candidate, replica = candidate.host, candidate.replica_of(model)
        reserved, loads = candidate.reserved, candidate.unreported_loads()
        if not loads:
            return False
        evicted = self._expected_memory(candidate).evicted if candidate.unpinned_pools else None
        if not (self.free_bytes(candidate) < 0 if evicted is None else evicted):
            return False
        if not any(each.replica in loads and self.now < each.made_at + LOAD_START_TIMEOUT_S for each in reserved.open.values()):
            return False
        if reserved.loads:  # a forecast may have chosen any victim
            return True
        if evicted is not None:
            return replica in evicted or any(each.is_protected for each in evicted.values())
        return self._is_among_first_victims(candidate, model)

    def _is_among_first_victims(self, candidate: Candidate, model: str) -> bool:
        """Predict whether the worker's pending model loads could evict `model`. For CPU-only workers."""
        missing_bytes = -self.free_bytes(candidate)
        for victim in self._eviction_order(candidate):
            if victim.replica.model == model or victim.is_protected:  # only the worker knows which busy model it will evict
                return True
            missing_bytes -= victim.size_bytes
            if missing_bytes <= 0:
                break
        return False

    def forecast_for(self, candidate: Candidate, model: str) -> EvictionForecast:
        """Return the wait for memory, and the delay to other requests, if the worker evicted models to make room for `model`."""
        if candidate.replica_of(model) in candidate.host.sleepers and (waking := self._wake_forecast_for(candidate, model)) is not None:
            return waking
        if self.shared_ram.lacks_ram(candidate, model):
            return self._shared_forecast_for(candidate, model)
        if candidate.host.unpinned_pools:
            return self._pooled_forecast_for(candidate, model)
        size, is_replica = self.estimates.size_bytes(candidate, model), self._fleet.has_ready(model)
        forecasts = self._cache_for(candidate).forecasts
        forecast = forecasts.get((size, is_replica))
        if forecast is None:
            missing_bytes = size - self.free_bytes(candidate)
            if missing_bytes <= 0 or not size:
                forecast = NO_EVICTION
            else:
                victims = self._eviction_order(candidate) if candidate.reserved.by_model else self.victims(candidate)
                forecast = self._forecast_eviction(candidate, victims, missing_bytes, is_replica=is_replica)
            forecasts[size, is_replica] = forecast
        return forecast

    def loader_for(self, candidate: Candidate, request: PlacementRequest) -> Candidate | None:
        """Return the worker that should make a load in place of `candidate`, or None if it should not be made on that machine.

        If shared RAM is full, it is the worker whose model is the costliest to give way. The swap then stays within one worker,
        whose queues, turns and tenants' shares decide when it happens.
        """
        model = request.model
        if candidate.has_or_loads(model) or not self.shared_ram.lacks_ram(candidate, model):
            return candidate
        if self.shared_ram.evicts_for_replica(candidate, model):
            return None
        victims = self.shared_ram.victims_for(candidate, model, self._eviction_order)
        if not victims:
            return candidate
        owner = victims[-1].owner
        is_able = owner.group in self._fleet.groups_for(model) and owner.node_id not in request.excluded
        return owner if is_able else candidate

    def _shared_forecast_for(self, candidate: Candidate, model: str) -> EvictionForecast:
        """Estimate the cost of the evictions that a load causes among all workers that share the RAM."""
        victims = self.shared_ram.victims_for(candidate, model, self._eviction_order)
        if victims is None:  # the RAM is held by pins, by its own replica, or by models that reports no longer list
            return EvictionForecast(self.estimates.mixed_service_s(candidate, model), 0.0, 0.0)
        is_replica = self._fleet.has_ready(model)
        return combined([self._forecast_eviction(owner, [victim], math.inf, is_replica=is_replica) for owner, victim in victims])

    def _wake_forecast_for(self, candidate: Candidate, model: str) -> EvictionForecast | None:
        """Estimate the cost of evicting other models to wake `model` from sleep mode. None if evicting is unnecessary or not enough."""
        record, candidate = candidate, candidate.host
        is_pooled = bool(candidate.unpinned_pools)
        order = self._pooled_order(candidate, self._expected_memory(candidate)) if is_pooled else self._eviction_order(candidate)
        victims = self.victims_for(record, model, order)
        if not victims:
            return None
        forecast = self._forecast_eviction(candidate, victims, math.inf, is_replica=self._fleet.has_ready(model))
        # Both the number of delayed requests and their wait shrink with the downtime, so the share is squared. A load from disk gets no
        # such discount, because it occupies the GPUs on which the evicted model must wake.
        share = max([self.estimates.downtime_share(candidate, victim.replica.model, model) for victim in victims])
        tasks_s = self.tasks_delay_s(forecast.holds)  # already priced by the time to wake
        eviction_s = tasks_s + max(0.0, forecast.eviction_s - tasks_s) * share * share
        return forecast._replace(eviction_s=eviction_s, own_s=forecast.own_s * share * share)

    def _pooled_forecast_for(self, candidate: Candidate, model: str) -> EvictionForecast:
        """Estimate the delay caused by evicting models so that `model` fits on a GPU worker, allowing for loads already assigned there."""
        wanted, is_replica = key = self.estimates.holding(candidate, model), self._fleet.has_ready(model)
        candidate, replica = candidate.host, candidate.replica_of(model)
        forecasts = self._cache_for(candidate).forecasts
        forecast = forecasts.get(key)
        if forecast is not None:
            return forecast
        expected = self._expected_memory(candidate)
        victims = expected.victims_for(wanted, _of_others(self._pooled_order(candidate, expected), replica)) if wanted.size_bytes else []
        if victims is None:
            forecast = self._forecast_eviction(candidate, self.victims(candidate), math.inf, is_replica=is_replica)
        elif victims:
            forecast = self._forecast_eviction(candidate, [*expected.evicted.values(), *victims], math.inf, is_replica=is_replica)
        elif (
            expected.evicted and wanted.size_bytes and len(candidate.unpinned_pools) == 2
        ):  # it fits, but waits its turn behind the pending loads
            forecast = EvictionForecast(max([each.evictable_in_s for each in expected.evicted.values()]), 0.0, 0.0)
        else:
            forecast = NO_EVICTION
        forecasts[key] = forecast
        return forecast

    def _expected_memory(self, candidate: Candidate) -> ExpectedMemory:
        """Predict a GPU worker's memory use once its pending model loads have finished. The result is cached and updated incrementally."""
        expected = candidate.expected_memory
        if expected is None:
            waiting = [each for each in candidate.statuses if not each.size_bytes and not each.is_ready] if candidate.has_unsized else []
            if candidate.fetching:
                waiting = [each for each in waiting if self.estimates.needs_memory_soon(candidate, each.name)]
            expected = candidate.cache_expected_memory(ExpectedMemory(candidate.state, candidate.statuses, has_waiting_loads=bool(waiting)))
            if len(candidate.unpinned_pools) > 2 and (catalogue := candidate.entry.catalogue) is not None:
                expected.free.preference = preference_of(candidate.state, candidate.statuses, catalogue.models, candidate.sleepers)
            for status in waiting if len(waiting) < 2 else sorted(waiting, key=lambda each: each.ready_in_s):
                self._add_load(candidate, expected, status.replica)
        for replica in candidate.unreported_loads():
            if replica not in expected.counted:
                self._add_load(candidate, expected, replica)
        return expected

    def _add_load(self, candidate: Candidate, expected: ExpectedMemory, replica: Replica) -> None:
        expected.add_load(replica, self.estimates.holding_for(candidate, replica), self._pooled_order(candidate, expected))

    def _pooled_order(self, candidate: Candidate, expected: ExpectedMemory) -> Iterable[Victim]:
        if expected.placed or candidate.reserved.count:
            return self._eviction_order(candidate, tuple(expected.placed))
        return self.victims(candidate)

    def _cache_for(self, candidate: Candidate) -> EvictionCache:
        """Return the cached predictions of what this worker would evict and at what cost. The cache is emptied after CACHE_TTL_S."""
        cache = candidate.eviction_cache
        if cache is None or not 0 <= self.now - cache.as_of <= CACHE_TTL_S:
            cache = candidate.cache_eviction(EvictionCache(self.now))
        return cache

    def _forecast_eviction(
        self, candidate: Candidate, victims: Iterable[Victim], missing_bytes: float, *, is_replica: bool
    ) -> EvictionForecast:
        """Return the cost of evicting `victims` from the worker, in order, until `missing_bytes` more bytes are free."""
        memory_s = eviction_s = freed_slots = unload_s = own_s = 0.0
        holds: tuple[TaskHold, ...] = ()
        for victim in victims:
            missing_bytes -= victim.size_bytes
            replica, model = candidate.record_of(victim.replica), victim.replica.model
            if is_replica:
                eviction_s += self._replacement_cost_s(replica, model)
            elif victim.cost_s:
                if (hold := self._hold_on(replica, model)) is not None:
                    holds += (hold,)
                to_others_s, to_self_s = self._delays_s(replica, model, victim.cost_s)
                eviction_s, own_s = eviction_s + to_others_s + to_self_s, own_s + to_self_s
            memory_s = max(memory_s, victim.evictable_in_s)
            freed_slots += victim.busy_slots
            unload_s = max(unload_s, self.estimates.unload_s(candidate, model))  # victims unload in parallel
            if missing_bytes <= 0:
                break
        return EvictionForecast(memory_s, eviction_s, freed_slots, unload_s, own_s, holds)

    def _delays_s(self, candidate: Candidate, model: str, cost_s: float) -> tuple[float, float]:
        """Split an eviction's cost into the delay to other users, and the delay to the user who waits for the load.

        That user sends nothing meanwhile, and later waits for at most one reload. The bound is smooth, so that the model with the least
        demand is still the cheapest.
        """
        share = self.demand.others_share(model, self.now, self.estimates.model_service_s(candidate, model))
        tasks_s = self._tasks_cost_s(candidate, model)
        rate_s = max(0.0, cost_s - tasks_s)
        unbounded_s, load_s = (1.0 - share) * rate_s, self.estimates.disk_load_s(candidate, model)
        return tasks_s + share * rate_s, unbounded_s and unbounded_s * load_s / (unbounded_s + load_s)

    def tasks_delay_s(self, holds: Iterable[TaskHold]) -> float:
        """Return the total delay to the tasks that an eviction interrupts."""
        return math.fsum([hold.delay_s(self._tuning.turn_loads) for hold in holds])

    def _tasks_cost_s(self, candidate: Candidate, model: str) -> float:
        """Return the delay to the callers that the worker expects back. If another replica can serve them, they lose only their prefill."""
        if (tasks := self._tasks_on(candidate, model)) is None:
            return 0.0
        if (hold := self._hold_on(candidate, model)) is not None:
            return hold.delay_s(self._tuning.turn_loads)
        return self._expected_callers(candidate, model, tasks) * tasks.prefill_s

    def _hold_on(self, candidate: Candidate, model: str) -> TaskHold | None:
        tasks = self._tasks_on(candidate, model)
        if tasks is None:
            return None
        too_short = self._too_short(candidate, model)
        if any(place != candidate.place and each.node_id not in too_short for place, each in self._fleet.ready_on(model).items()):
            return None
        if not (callers := self._expected_callers(candidate, model, tasks)):
            return None
        since = candidate.ready_since.get(model, -math.inf) if model in candidate.ready else math.inf
        return TaskHold(callers * (1 + tasks.priority), tasks.priority, tasks.reload_s + tasks.prefill_s, since)

    def _tasks_on(self, candidate: Candidate, model: str) -> AgentTasks | None:
        status = candidate.state.models.get(model)
        if status is None or status.tasks is None or not self._fleet.rules.apply("agent-turn"):
            return None
        return status.tasks

    def _expected_callers(self, candidate: Candidate, model: str, tasks: AgentTasks) -> float:
        """Count the callers that an eviction would delay. One that has announced nothing may be the very user who waits for the load."""
        if not tasks.inferred:
            return tasks.announced
        others_share = self.demand.others_share(model, self.now, self.estimates.model_service_s(candidate, model))
        return tasks.announced + others_share * tasks.inferred

    def _eviction_order(self, candidate: Candidate, pending: Sequence[Replica] | None = None) -> Iterator[Victim]:
        """Yield the worker's models in the order in which it would evict them.

        Idle models that were just assigned a request come near the end. The models that it is about to load (`pending`) come last.
        """
        reserved, victims = candidate.reserved.by_replica(), self._residents(candidate).victims
        for victim in victims:
            if victim.is_protected or victim.replica not in reserved:
                yield victim
        for victim in victims:
            if victim.replica in reserved and not victim.is_protected:
                yield victim._replace(
                    evictable_in_s=self.estimates.model_service_s(candidate.record_of(victim.replica), victim.replica.model)
                )
        for replica in candidate.unreported_loads() if pending is None else pending:
            record, model = candidate.record_of(replica), replica.model
            usage, load_s = self.usage(record, model), self.estimates.full_load_s(record, model)
            size, cost_s = self.estimates.size_bytes(record, model), self._eviction_cost_s(record, model, usage)
            yield _new_tuple(Victim, (True, 0.0, replica, size, cost_s, (1.0 + self._tuning.residency_loads) * load_s, _busy_slots(usage)))

    def free_bytes(self, candidate: Candidate) -> float:
        """Return the worker's memory that is neither used nor needed by loads just assigned to it; infinite if it has no memory limit."""
        candidate = candidate.host
        state = candidate.state
        if not state.memory_capacity_bytes:
            return math.inf
        free = state.memory_capacity_bytes - state.memory_used_bytes - candidate.unusable_bytes
        if candidate.has_unsized:
            for status in candidate.statuses:
                if not status.size_bytes and self.estimates.needs_memory_soon(candidate, status.name):  # not yet counted as used
                    free -= self.estimates.holding_for(candidate, status.replica).size_bytes
        for replica in candidate.unreported_loads():
            free -= self.estimates.holding_for(candidate, replica).size_bytes
        if state.shared_ram_id and not state.pools:
            return min(free, self.shared_ram.free_bytes(candidate))
        return free

    def victims(self, candidate: Candidate) -> tuple[Victim, ...]:
        """Return the worker's evictable models, in eviction order."""
        return self._residents(candidate.host).victims

    def eviction_cost_s(self, candidate: Candidate, model: str) -> float:
        """Return the expected total delay to other requests if the worker evicts the model."""
        return self._eviction_cost_s(candidate, model, self.usage(candidate, model))

    def _replacement_cost_s(self, candidate: Candidate, model: str) -> float:
        """Estimate the total delay to requests for `model` if the worker evicts it to load an extra replica of another model."""
        waiting, usage, status = self.demand.queued(model), self.usage(candidate, model), candidate.state.models.get(model)
        if usage.replicas > 1 and model in candidate.ready:  # sidecars queue at the workers; assume those queues are alike
            waiting += unattributed_queue(candidate) // len(candidate.ready) * usage.replicas
        is_busy = waiting or (usage.replicas <= 1 and status is not None and (status.in_flight or status.queued))
        if not (is_busy and self._fleet.rules.apply("replacement-cost")):
            return self._eviction_cost_s(candidate, model, usage)
        load_s = self.estimates.disk_load_s(candidate, model)
        # The new model loads and stays for its minimum time. Then another worker finishes its running requests and reloads this one.
        downtime_s = (2.0 + self._tuning.residency_loads) * load_s + drain_s(usage.service_s, candidate.slots_for(model))
        return eviction_delay_s(usage.rate, downtime_s, waiting) / max(1, usage.replicas) + self._tasks_cost_s(candidate, model)

    def _eviction_cost_s(self, candidate: Candidate, model: str, usage: ModelUsage) -> float:
        tasks = self._tasks_on(candidate, model)
        if usage.replicas > 1 and model in self.estimates.workloads.typical:
            lost_s = max(self._tasks_cost_s(candidate, model), destroyed_s(candidate, model, self.estimates))
            return max(self._rate_cost_s(candidate, model, usage), self._contention_cost_s(candidate, model, usage)) + lost_s
        if tasks is None:
            return self._rate_cost_s(candidate, model, usage) + destroyed_s(candidate, model, self.estimates)
        if usage.replicas <= 1:  # an agent sends one request and waits, so its steps must not count as arrivals too
            usage = ModelUsage(usage.rate * (1.0 - tasks.return_share), usage.service_s, usage.replicas)
        return self._rate_cost_s(candidate, model, usage) + self._tasks_cost_s(candidate, model)

    def _contention_cost_s(self, candidate: Candidate, model: str, usage: ModelUsage) -> float:
        """Return how much more the model's requests would delay each other on the other replicas, until this one could be back."""
        load = load_of(model, self._fleet, self.estimates, self.now)
        loss = load.delay(usage.replicas - 1) - load.delay(usage.replicas)
        return loss * self.estimates.disk_load_s(candidate, model) if loss > self._tuning.few_slots_extra_queue else 0.0

    def _rate_cost_s(self, candidate: Candidate, model: str, usage: ModelUsage) -> float:
        """Return the delay to the requests that would arrive at the model's rate."""
        replicas, slots, busy_slots = max(1, usage.replicas), candidate.slots_for(model), usage.rate * usage.service_s
        others = (replicas - 1) * slots
        if not others:
            load_s = self.estimates.return_s(candidate, model)
            share = 1.0 if model in self.demand.queued_by_model else self.demand.active_share(model, self.now, pause_s=load_s)
            return swap_delay_s(share * usage.rate, load_s, usage.service_s, slots)
        if busy_slots > self._tuning.spare_utilization * others:
            return eviction_delay_s(usage.rate / replicas, self.estimates.disk_load_s(candidate, model))
        more_wait = mean_waiting(busy_slots, others) - mean_waiting(busy_slots, others + slots) if others <= self._tuning.few_slots else 0.0
        if more_wait <= self._tuning.few_slots_extra_queue:
            return 0.0
        load_s = self.estimates.disk_load_s(candidate, model)
        return min(more_wait * load_s, eviction_delay_s(usage.rate / replicas, load_s))

    def usage(self, candidate: Candidate, model: str) -> ModelUsage:
        """Return the model's request rate, its service time on this worker and its replica count.

        Replicas whose context is too short for this worker's prompts are not counted. If its own is too short, the rate is 0.
        """
        rate = self.demand.rate(model, self.now)
        replicas = len(self._fleet.ready_on(model))
        if too_short := self._too_short(candidate, model):
            if candidate.node_id in too_short:
                rate = 0.0
            else:
                replicas -= sum([each.node_id in too_short for each in self._fleet.ready_on(model).values()])
        return ModelUsage(rate, self.estimates.model_service_s(candidate, model), replicas)

    def _too_short(self, candidate: Candidate, model: str) -> frozenset[str]:
        """Return the workers that cannot take the model's typical prompt, or the mean conversation that this worker holds."""
        contexts = self._fleet.contexts.of(model)
        if not contexts.shorter:
            return frozenset()
        typical = self.estimates.workloads.typical.get(model)
        status = candidate.state.models.get(model)
        work = NO_WORK if status is None or status.work is None else status.work
        held_tokens = work.conversation_tokens / work.conversations if work.conversations else 0.0
        too_short_for_held = contexts.too_short_for(held_tokens) - {candidate.node_id}
        return too_short_for_held | contexts.too_short_for(0.0 if typical is None else typical.prompt_tokens)

    def utilization(self, candidate: Candidate) -> float:
        """Estimate the fraction of the worker's request slots in use, from the request rates of the models it holds or is about to load."""
        cache = self._cache_for(candidate)
        if cache.busy_slots is None:
            cache.busy_slots = self._busy_slots(candidate)
        return cache.busy_slots / candidate.state.slots

    def replica_utilization(self, candidate: Candidate, model: str) -> float:
        """Estimate the fraction of the worker's request slots that one replica of the model would keep busy."""
        return _busy_slots(self.usage(candidate, model)) / candidate.state.slots

    def _busy_slots(self, candidate: Candidate) -> float:
        """Return the mean number of the worker's slots kept busy by requests for the models that it holds or is about to load."""
        coming = math.fsum([_busy_slots(self.usage(candidate.record_of(each), each.model)) for each in candidate.unreported_loads()])
        return self._residents(candidate).busy_slots + coming

    def _residents(self, candidate: Candidate) -> Residents:
        residents = candidate.residents
        if residents is None or not 0 <= self.now - residents.as_of <= CACHE_TTL_S:
            residents = candidate.cache_residents(self._count_residents(candidate))
        return residents

    def _count_residents(self, candidate: Candidate) -> Residents:
        victims: list[Victim] = []
        surplus: list[tuple[float, Replica]] = []
        busy: list[float] = []
        queued, has_bounds = self.demand.queued_by_model, bool(self._fleet.bounded_models())
        for status in candidate.statuses:
            name = status.replica
            replica, model = candidate.record_of(name), status.name
            usage, size = self.usage(replica, model), status.size_bytes
            busy.append(0.0 if model in candidate.fetching else _busy_slots(usage))
            if status.is_pinned or not size:
                continue
            if status.is_ready:
                evictable_in_s = max(0.0, self.resident_until(replica, model) - self.now) if model in queued else 0.0
            elif status.gives_way:
                evictable_in_s = 0.0
            else:
                evictable_in_s = status.ready_in_s + self._tuning.residency_loads * self.estimates.disk_load_s(candidate, model)
            if status.in_flight or status.queued:
                evictable_in_s = max(evictable_in_s, finished_s(status.in_flight, status.queued, usage.service_s, replica.slots_for(model)))
            is_protected = evictable_in_s > 0 or (has_bounds and self._fleet.is_at_min_replicas(model))
            cost_s = self._eviction_cost_s(replica, model, usage)
            victims.append(_new_tuple(Victim, (is_protected, cost_s / size, name, size, cost_s, evictable_in_s, busy[-1])))
            if not is_protected and not cost_s and usage.replicas > 1:
                surplus.append((usage.rate / usage.replicas**2, name))
        names = tuple([model for _, model in sorted(surplus)[:MAX_NAMED_VICTIMS]])
        return Residents(self.now, tuple(sorted(victims)), math.fsum(busy), names)

    def resident_until(self, candidate: Candidate, model: str) -> float:
        """Return the time until which a newly loaded model is protected from eviction, so that it can serve its queue; -inf if unknown."""
        since = candidate.ready_since.get(model)
        return -math.inf if since is None else since + self._tuning.residency_loads * self.estimates.disk_load_s(candidate, model)


def _of_others(victims: Iterable[Victim], name: Replica) -> Iterable[Victim]:
    """Leave out the other replicas of a replica's own model, since it would only take their place."""
    return (each for each in victims if each.replica.model != name.model or each.replica == name)


def _busy_slots(usage: ModelUsage) -> float:
    """Return the mean number of concurrent requests per replica of a model, assuming at least one replica."""
    return usage.rate * usage.service_s / (usage.replicas or 1)
