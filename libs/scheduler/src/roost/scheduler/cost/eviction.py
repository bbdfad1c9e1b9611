"""Predict which replicas a worker would evict to load another, and how much that would delay other requests.

1. The scheduler names some idle victims with the load (`named_victims`), and the worker evicts those first.
2. The others follow in the worker's own `EvictionOrder`, which ends with the rank that it reports: by default, least recently used first.
3. `FreeMemory` takes victims in that order until the model fits, and spares those whose memory is not needed after all.
4. `EvictionPrices` says what each of them costs.

A `candidate` is the record of the replica to load, and a `worker` that of the whole worker, which has the memory.
Results are cached until the worker's next report, for at most CACHE_TTL_S.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

from roost.cluster.decision import PlacementRequest
from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.memory.victims import EvictionOrder
from roost.cluster.names import MAX_NAMED_VICTIMS
from roost.cluster.replica import Replica
from roost.cluster.tracking.worker_memory import holding_of
from roost.cluster.worker_state import ModelStatus
from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.cost.eviction_prices import EvictionPrices, ModelUsage
from roost.scheduler.cost.memory import EvictionCache, EvictionForecast, ExpectedMemory, Residents, Victim, preference_of
from roost.scheduler.cost.queueing_theory import finished_s
from roost.scheduler.cost.shared_ram import SharedRamCosts, combined
from roost.scheduler.cost.sleepers import SleeperCosts
from roost.scheduler.cost.turns import TaskHold
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet

CACHE_TTL_S = 0.5  # a rate with the shortest window changes by less than 2% in this time
LOAD_START_TIMEOUT_S = 0.2  # a load not reported by then is assumed not to happen: some clients never use their placement
ANY_CARD = -1
NO_EVICTION = EvictionForecast(memory_s=0.0, eviction_s=0.0, freed_slots=0.0)
_LAST = EvictionOrder(is_busy=True, rank=(math.inf,))


class EvictionCosts:
    """Estimates the delay that a load's evictions cause other requests. Set `prices.now` before each scheduling decision."""

    def __init__(self, fleet: Fleet, estimates: WaitEstimator) -> None:
        self.estimates = estimates
        self.demand = estimates.demand
        self.prices = EvictionPrices(fleet, estimates)
        self.shared_ram = SharedRamCosts(fleet, estimates)
        self._sleepers = SleeperCosts(fleet, estimates)
        self._tuning = fleet.tuning
        self._fleet = fleet

    @property
    def now(self) -> float:
        return self.prices.now

    # --- what fits ---

    def fits_without_eviction(self, candidate: Candidate, model: str) -> bool:
        """Return whether the model fits on the worker without an eviction."""
        wanted = self.estimates.holding(candidate, model)
        return self._expected_memory(candidate.host).free.has_space_for(wanted) and not self.shared_ram.lacks_ram(candidate, model)

    def fits_at_no_cost(self, candidate: Candidate, model: str) -> bool:
        """Return whether the model fits on the worker after evicting only idle models whose absence is expected to delay no request."""
        return self.victims_for(candidate, model, self.costless_victims(candidate)) is not None

    def free_bytes(self, candidate: Candidate) -> float:
        """Return the worker's memory that is neither used nor needed by loads just assigned to it; infinite if it has no memory limit."""
        worker = candidate.host
        state = worker.state
        if not state.memory_capacity_bytes:
            return math.inf
        free_bytes = state.memory_capacity_bytes - state.memory_used_bytes - worker.unusable_bytes
        for replica in (*self._waiting_loads(worker), *worker.unreported_loads()):
            free_bytes -= self.estimates.holding_for(worker, replica).size_bytes
        if state.shared_ram_id and not state.pools:
            return min(free_bytes, self.shared_ram.free_bytes(worker))
        return free_bytes

    def reclaimable_bytes(self, candidate: Candidate) -> float:
        """Return the worker's free bytes, plus the bytes of its idle models whose eviction is expected to delay no request."""
        return self.free_bytes(candidate) + sum([each.size_bytes for each in self.costless_victims(candidate)])

    def likely_footprint(self, candidate: Candidate, model: str) -> Footprint | None:
        """Return the memory that a load would take. Among several GPUs, it has those that the worker would choose, if none must evict."""
        wanted = self.estimates.holding(candidate, model)
        if not candidate.has_several_gpus:
            return wanted.footprint
        expected = self._expected_memory(candidate.host)
        placed = expected.placed.get(candidate.replica_of(model))
        return (placed or wanted.on(expected.free.gpus_for(wanted) or ())).footprint

    # --- the victims that the scheduler chooses ---

    def victims(self, candidate: Candidate) -> Sequence[Victim]:
        """Return the worker's evictable replicas, for a plan to choose from. Unprotected ones come first, the cheapest per byte first."""
        return self._residents(candidate.host).cheapest_first

    def costless_victims(self, candidate: Candidate) -> list[Victim]:
        """Return the worker's idle replicas whose eviction is expected to delay no request."""
        return [each for each in self.victims(candidate) if not each.is_protected and not each.cost_s]

    def victims_for(
        self, candidate: Candidate, model: str, allowed: Iterable[Victim], avoided: tuple[int, ...] = ()
    ) -> Sequence[Victim] | None:
        """Return the replicas to evict for `model`, taken in order from `allowed`, or None if they free too little.

        The model may not use the GPUs in `avoided`.
        """
        if self.shared_ram.evicts_for_replica(candidate, model):
            return None
        worker = candidate.host
        wanted = self.estimates.holding(candidate, model).avoiding(avoided)
        others = _without_siblings(allowed, candidate, model)
        return self._expected_memory(worker).victims_for(wanted, others, self._shared_free_bytes(worker, wanted))

    def victims_by_card(
        self, candidate: Candidate, model: str, allowed: Sequence[Victim], avoided: tuple[int, ...] = ()
    ) -> dict[int, Sequence[Victim]]:
        """Return `victims_for` for each GPU that could take the model. Unless it needs just one of several, the only key is ANY_CARD."""
        worker = candidate.host
        wanted = self.estimates.holding(candidate, model).avoiding(avoided)
        footprint = wanted.footprint
        if not worker.has_several_gpus or footprint is None or footprint.gpus != 1 or footprint.cards:
            victims = self.victims_for(candidate, model, allowed, avoided)
            return {} if victims is None else {ANY_CARD: victims}
        if self.shared_ram.evicts_for_replica(candidate, model):
            return {}
        others = list(_without_siblings(allowed, candidate, model))
        return self._expected_memory(worker).victims_by_card(wanted, footprint, others, self._shared_free_bytes(worker, wanted))

    def _shared_free_bytes(self, worker: Candidate, wanted: Holding) -> int | None:
        return self.shared_ram.free_bytes(worker) if worker.state.shared_ram_id and wanted.host_bytes else None

    def named_victims(self, candidate: Candidate, model: str) -> tuple[Replica, ...]:
        """Return the idle replicas that a worker is told to evict first for a load.

        They are those on its cheapest GPU, if it has several, and then those whose model's other replicas can carry its traffic.
        """
        if self.fits_without_eviction(candidate, model):
            return ()
        worker = candidate.host
        named = sorted(self._residents(worker).surplus, key=lambda replica: worker.reserved.count_for(replica) > 0)
        if worker.has_several_gpus:
            idle = [each for each in self.victims(worker) if not each.is_protected]
            options = self.victims_by_card(candidate, model, idle).items()
            _, cheapest = min(options, key=lambda option: self._cost_on_card_s(candidate, model, *option), default=(ANY_CARD, ()))
            named = [each.replica for each in cheapest] + named
        return tuple(dict.fromkeys(named))[:MAX_NAMED_VICTIMS]

    def _cost_on_card_s(self, candidate: Candidate, model: str, card: int, victims: Sequence[Victim]) -> float:
        cost_s = math.fsum([each.cost_s for each in victims])
        if self._sleepers.is_start_among_sleepers(candidate, model):
            cost_s += self._sleepers.blocked_s(candidate, model, (card,), victims, self.now)
        return cost_s

    # --- the victims that the worker picks ---

    def predicted_victims(self, candidate: Candidate, model: str) -> Sequence[Victim] | None:
        """Return the replicas that the worker would evict for `model`, or None if all of them would free too little."""
        if self.fits_without_eviction(candidate, model):
            return ()
        worker = candidate.host
        order = self._eviction_order(worker, self.named_victims(candidate, model), tuple(self._expected_memory(worker).placed))
        return self.victims_for(candidate, model, order)

    def pending_victims(self, worker: Candidate) -> list[Replica]:
        """Return the replicas that the worker will evict for the loads that wait for memory."""
        return list(self._expected_memory(worker).evicted)

    def may_be_evicted(self, candidate: Candidate, model: str) -> bool:
        """Return whether a loaded model may be evicted to make room for a load that the scheduler has just assigned to this worker."""
        worker = candidate.host
        loads = worker.unreported_loads()
        if not loads or not (evicted := self._expected_memory(worker).evicted):
            return False
        if not any(each.replica in loads and self.now < each.made_at + LOAD_START_TIMEOUT_S for each in worker.reserved.open.values()):
            return False
        if worker.reserved.loads:  # a plan may have named any victim
            return True
        # Only the worker knows which busy model it will evict.
        return candidate.replica_of(model) in evicted or any(each.order.is_busy for each in evicted.values())

    def loader_for(self, candidate: Candidate, request: PlacementRequest) -> Candidate | None:
        """Return the worker that should make a load in place of `candidate`, or None if it should not be made on that machine.

        If shared RAM is full, it is the worker whose model is the last to give way. The swap then stays within one worker,
        whose queues, turns and tenants' shares decide when it happens.
        """
        model = request.model
        if candidate.has_or_loads(model) or not self.shared_ram.lacks_ram(candidate, model):
            return candidate
        if self.shared_ram.evicts_for_replica(candidate, model):
            return None
        victims = self.shared_ram.victims_for(candidate, model, self._shared_order)
        if not victims:
            return candidate
        owner = victims[-1].owner
        is_able = owner.group in self._fleet.groups_for(model) and owner.node_id not in request.excluded
        return owner if is_able else candidate

    def _shared_order(self, worker: Candidate) -> Iterator[Victim]:
        return self._eviction_order(worker, (), worker.unreported_loads())

    def _eviction_order(self, worker: Candidate, named: Sequence[Replica], pending: Sequence[Replica]) -> Iterator[Victim]:
        """Yield the worker's replicas in the order in which it would evict them, and last those that it is about to load (`pending`)."""
        victims = self._residents(worker).in_worker_order
        if worker.reserved.count:
            victims = sorted([self._with_reserved(worker, each) for each in victims], key=_order_of)
        if named:
            # A worker follows the names only for idle replicas that no minimum keeps.
            places = {each.replica: named.index(each.replica) for each in victims if each.replica in named and _may_be_named(each)}
            victims = sorted(victims, key=lambda each: places.get(each.replica, len(named)))
        yield from victims
        for replica in pending:
            yield self._pending_victim(worker.record_of(replica), replica)

    def _with_reserved(self, worker: Candidate, victim: Victim) -> Victim:
        """Count an idle replica as busy if it was just assigned a request."""
        if victim.order.is_busy or not worker.reserved.count_for(victim.replica):
            return victim
        service_s = self.estimates.model_service_s(worker.record_of(victim.replica), victim.replica.model)
        return victim._replace(order=victim.order._replace(is_busy=True), evictable_in_s=max(victim.evictable_in_s, service_s))

    def _expected_memory(self, worker: Candidate) -> ExpectedMemory:
        """Predict the worker's memory once its pending loads have finished. The result is cached, and extended as loads are assigned."""
        expected = worker.expected_memory
        loads = worker.unreported_loads()
        if expected is None:
            waiting = self._waiting_loads(worker)
            expected = worker.cache_expected_memory(ExpectedMemory(worker.state, worker.statuses, has_waiting_loads=bool(waiting)))
            if worker.has_several_gpus and (catalogue := worker.entry.catalogue) is not None:
                expected.free.preference = preference_of(worker.state, worker.statuses, catalogue.models, worker.sleepers)
            loads = waiting + loads
        for replica in loads:
            if replica not in expected.counted:
                order = self._eviction_order(worker, self._likely_named(worker), tuple(expected.placed))
                expected.add_load(replica, self.estimates.holding_for(worker, replica), order)
        return expected

    def _likely_named(self, worker: Candidate) -> Sequence[Replica]:
        """Guess the `named_victims` of a load that was assigned earlier, perhaps by another scheduler."""
        if worker.has_several_gpus:
            return [each.replica for each in self.victims(worker) if not each.is_protected]
        return self._residents(worker).surplus

    def _waiting_loads(self, worker: Candidate) -> list[Replica]:
        """Return the reported loads that have no memory yet and will soon need it, the next one first."""
        if not worker.has_unsized:
            return []
        waiting = sorted([each for each in worker.statuses if not (each.size_bytes or each.is_ready)], key=lambda each: each.ready_in_s)
        return [each.replica for each in waiting if self.estimates.loads.needs_memory_soon(worker, each.name)]

    # --- what those evictions cost ---

    def forecast_for(self, candidate: Candidate, model: str) -> EvictionForecast:
        """Return the wait for memory, and the delay to other requests, if the worker evicted models to make room for `model`."""
        worker = candidate.host
        if self.shared_ram.lacks_ram(candidate, model):
            return self._shared_forecast(candidate, model)
        forecasts = self._cache_for(worker).forecasts
        key = self.estimates.holding(candidate, model), self._fleet.has_ready(model)  # models of one size share a forecast
        if key not in forecasts:
            forecasts[key] = self._load_forecast(candidate, model) if key[0].size_bytes else NO_EVICTION
        return forecasts[key]

    def _load_forecast(self, candidate: Candidate, model: str) -> EvictionForecast:
        worker = candidate.host
        victims = self.predicted_victims(candidate, model)
        if victims is None:
            return self._forecast_of(worker, self.victims(worker), model)
        earlier = self._expected_memory(worker).evicted.values()  # for the pending loads, which this one must follow
        if victims:
            return self._forecast_of(worker, [*earlier, *victims], model)
        if earlier and not worker.has_several_gpus:  # it fits, but cannot pass them
            return NO_EVICTION._replace(memory_s=max([each.evictable_in_s for each in earlier]))
        return NO_EVICTION

    def _shared_forecast(self, candidate: Candidate, model: str) -> EvictionForecast:
        """Estimate the cost of the evictions that a load causes among all workers that share the RAM."""
        victims = self.shared_ram.victims_for(candidate, model, self._shared_order)
        if victims is None:  # the RAM is held by pins, by its own replica, or by models that reports no longer list
            return NO_EVICTION._replace(memory_s=self.estimates.mixed_service_s(candidate, model))
        return combined([self._forecast_of(owner, [victim], model) for owner, victim in victims])

    def sleepers_delay_s(self, candidate: Candidate, model: str) -> float:
        """Return the total delay that a load would cause the requests for the worker's sleepers."""
        if not self._sleepers.is_start_among_sleepers(candidate, model):
            return 0.0
        victims = self.predicted_victims(candidate, model) or ()
        cards: Iterable[int] = [card for each in victims if each.holding.footprint is not None for card in each.holding.footprint.cards]
        if not cards and (footprint := self.likely_footprint(candidate, model)) is not None:
            cards = footprint.cards or range(footprint.gpus)
        return self._sleepers.blocked_s(candidate, model, cards, victims, self.now) + self._sleepers.lost_s(candidate, model, self.now)

    def _forecast_of(self, worker: Candidate, victims: Iterable[Victim], loaded_model: str) -> EvictionForecast:
        """Add up the cost of evicting `victims` from the worker for a load of `loaded_model`."""
        is_further_replica = self._fleet.has_ready(loaded_model)
        memory_s = eviction_s = freed_slots = unload_s = own_s = 0.0
        holds: list[TaskHold] = []
        for victim in victims:
            record, model = worker.record_of(victim.replica), victim.replica.model
            if is_further_replica:
                eviction_s += self.prices.replacement_cost_s(record, model)
            elif victim.cost_s:
                if (hold := self.prices.hold_on(record, model)) is not None:
                    holds.append(hold)
                to_others_s, to_self_s = self.prices.split_s(record, model, victim.cost_s)
                eviction_s += to_others_s + to_self_s
                own_s += to_self_s
            freed_slots += victim.busy_slots
            # Victims drain and unload in parallel.
            memory_s = max(memory_s, victim.evictable_in_s)
            unload_s = max(unload_s, self.estimates.loads.unload_s(worker, model))
        return EvictionForecast(memory_s, eviction_s, freed_slots, unload_s, own_s, tuple(holds))

    def _cache_for(self, candidate: Candidate) -> EvictionCache:
        cache = candidate.eviction_cache
        if cache is None or not 0 <= self.now - cache.as_of <= CACHE_TTL_S:
            cache = candidate.cache_eviction(EvictionCache(self.now))
        return cache

    # --- the models in memory ---

    def utilization(self, candidate: Candidate) -> float:
        """Estimate the fraction of the worker's request slots in use, from the request rates of the models it holds or is about to load."""
        cache = self._cache_for(candidate)
        if cache.busy_slots is None:
            coming = [self.prices.usage(candidate.record_of(each), each.model).busy_slots for each in candidate.unreported_loads()]
            cache.busy_slots = self._residents(candidate).busy_slots + math.fsum(coming)
        return cache.busy_slots / candidate.state.slots

    def replica_utilization(self, candidate: Candidate, model: str) -> float:
        """Estimate the fraction of the worker's request slots that one replica of the model would keep busy."""
        return self.prices.usage(candidate, model).busy_slots / candidate.state.slots

    def resident_until(self, candidate: Candidate, model: str) -> float:
        """Return the time until which a newly loaded model is protected from eviction, so that it can serve its queue; -inf if unknown."""
        since = candidate.ready_since.get(model)
        return -math.inf if since is None else since + self._tuning.residency_loads * self.estimates.loads.return_s(candidate, model)

    def _residents(self, candidate: Candidate) -> Residents:
        residents = candidate.residents
        if residents is None or not 0 <= self.now - residents.as_of <= CACHE_TTL_S:
            residents = candidate.cache_residents(self._count_residents(candidate))
        return residents

    def _count_residents(self, worker: Candidate) -> Residents:
        victims: list[Victim] = []
        surplus: list[tuple[float, Replica]] = []
        busy_slots: list[float] = []
        for status in worker.statuses:
            replica = status.replica
            record = worker.record_of(replica)
            usage = self.prices.usage(record, status.name)
            if status.name not in worker.fetching:
                busy_slots.append(usage.busy_slots)
            if status.is_pinned or not status.size_bytes:
                continue
            victim = self._victim(record, replica, status, usage)
            victims.append(victim)
            if not victim.is_protected and not victim.cost_s and usage.replicas > 1:
                surplus.append((usage.rate / usage.replicas**2, replica))
        victims.sort(key=lambda each: (each.is_protected, each.cost_s / each.size_bytes, each.replica))
        least_used = tuple([replica for _, replica in sorted(surplus)[:MAX_NAMED_VICTIMS]])
        # The second sort is stable, so a worker that reports no ranks is taken to evict the cheapest first.
        return Residents(self.now, victims, sorted(victims, key=_order_of), math.fsum(busy_slots), least_used)

    def _victim(self, record: Candidate, replica: Replica, status: ModelStatus, usage: ModelUsage) -> Victim:
        model = replica.model
        has_requests = status.in_flight + status.queued > 0
        is_starting = not (status.is_ready or status.gives_way)
        evictable_in_s = 0.0
        if is_starting:
            evictable_in_s = status.ready_in_s + self._tuning.residency_loads * self.estimates.loads.return_s(record, model)
        elif status.is_ready and model in self.demand.queued_by_model:
            evictable_in_s = max(0.0, self.resident_until(record, model) - self.now)
        if has_requests:
            evictable_in_s = max(evictable_in_s, finished_s(status.in_flight, status.queued, usage.service_s, record.slots_for(model)))
        order = EvictionOrder(
            is_busy=has_requests or is_starting,
            is_kept=replica.number <= self._fleet.min_replicas(model),
            has_tasks=status.tasks is not None,
            rank=(status.eviction_rank,),
        )
        return Victim(
            replica,
            holding_of(status),
            order,
            is_protected=evictable_in_s > 0 or self._fleet.is_at_min_replicas(model),
            cost_s=self.prices.cost_s(record, model, usage),
            evictable_in_s=evictable_in_s,
            busy_slots=usage.busy_slots,
        )

    def _pending_victim(self, record: Candidate, replica: Replica) -> Victim:
        """Describe a replica that the worker is about to load. It must first load, and then stay for its minimum time."""
        model = replica.model
        usage = self.prices.usage(record, model)
        return Victim(
            replica,
            self.estimates.holding(record, model),
            _LAST,
            is_protected=True,
            cost_s=self.prices.cost_s(record, model, usage),
            evictable_in_s=(1.0 + self._tuning.residency_loads) * self.estimates.loads.full_load_s(record, model),
            busy_slots=usage.busy_slots,
        )


def _without_siblings(victims: Iterable[Victim], candidate: Candidate, model: str) -> Iterator[Victim]:
    """Leave out the model's other replicas. Evicting one would only move the model to another GPU."""
    return (each for each in victims if each.replica.model != model or each.replica.number == candidate.number)


def _order_of(victim: Victim) -> EvictionOrder:
    return victim.order


def _may_be_named(victim: Victim) -> bool:
    return not (victim.order.is_busy or victim.order.is_kept)
