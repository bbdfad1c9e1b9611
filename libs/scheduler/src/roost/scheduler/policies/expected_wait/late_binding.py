"""Decide whether to send a request to a worker now or keep it in the scheduler's queue.

A request may wait for a free slot, for free memory, for the end of an agent's task, or until enough requests have queued to justify
a costly model load.
"""

import math

from roost.cluster.decision import Cost, PlacementRequest
from roost.cluster.worker_state import ModelStatus
from roost.scheduler.cost.costs import CostModel
from roost.scheduler.cost.turns import TURN_RULE
from roost.scheduler.policies.choice import Deferral, QueueState
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.occupancy import ahead_and_free, ahead_in_turns, are_slots_plentiful

EVICTION_POLL_S = 0.01  # retry interval while waiting for the report that shows what a load evicted
# A worker rejects requests beyond its queue capacity, which is 256 by default and is not reported.
MAX_WORKER_QUEUE = 128
RESERVED_PLACES = 96  # beyond that, for the models that have few requests in it


class LateBinding:
    """Decides whether to assign a request to a worker now or keep it queued in the scheduler. Stateless."""

    def __init__(self, fleet: Fleet, costs: CostModel) -> None:
        self._tuning = fleet.tuning
        self._fleet = fleet
        self._costs = costs

    def deferral(self, request: PlacementRequest, queue_state: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """Return a Deferral if the request should stay in the scheduler's queue, or None to send it now to the best worker, `candidate`."""
        host = candidate.host
        if host.queue_depth >= MAX_WORKER_QUEUE and not _may_join_long_queue(candidate, request.model, cost):
            return Deferral(self._tuning.lookahead_s, cost)
        if not candidate.has_or_loads(request.model):
            if request.priority and not self._is_ready_for(request) and self._outranks_victims(request, candidate):
                return None
            if (for_turn := self._defer_for_turn(request, queue_state, candidate, cost)) is not None:
                return for_turn
            # A flood's overdue loads would fill the worker's memory ahead of a quiet tenant's, so they are sent one at a time.
            may_be_flood = request.tenant is not None and not queue_state.is_outnumbered
            is_due = queue_state.is_due and not (may_be_flood and _has_loads(candidate) and self._fleet.rules.apply("tenant-binding"))
            return None if is_due else self._defer_load(request, queue_state, candidate, cost)
        begins_at_once = request.model in candidate.ready and not (cost.queue_s or queue_state.backlog)
        if queue_state.is_for_load or (begins_at_once and not host.unreported_loads()):
            return None
        deferral = self._defer_for_slot(request, queue_state, candidate, cost)
        return deferral if deferral is not None and self._fleet.rules.apply("late-binding") else None

    def _outranks_victims(self, request: PlacementRequest, candidate: Candidate) -> bool:
        """Return whether the request's model fits on the worker by evicting only models of less urgent requests.

        The worker then loads it as soon as their running responses have ended.
        """
        estimates, state = self._costs.estimates, candidate.state
        staying = [each.name for each in candidate.statuses if each.is_pinned or self._priority_of(each.name, each) >= request.priority]
        staying += [each.model for each in candidate.unreported_loads() if self._priority_of(each.model, None) >= request.priority]
        needed_bytes = sum([estimates.size_bytes(candidate, name) for name in (request.model, *staying)])
        return needed_bytes <= state.memory_capacity_bytes - candidate.unusable_bytes

    def _priority_of(self, model: str, status: ModelStatus | None) -> int:
        """Return the highest priority of the model's recent requests. Its worker also knows that of other schedulers' agents."""
        priority = self._costs.demand.priority(model, self._costs.now)
        return priority if status is None or status.tasks is None else max(priority, status.tasks.priority)

    def _defer_for_turn(self, request: PlacementRequest, queue_state: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """Postpone a load that would interrupt agents' tasks, until its requests have waited as long as the agents would.

        Only the wait since the agents' model became ready counts, so that each model gets a turn. The turn is bounded.
        """
        holds = [hold for hold in self._costs.eviction.forecast_for(candidate, request.model).holds if hold.priority >= request.priority]
        if not holds:
            return None
        estimates, turn_loads = self._costs.estimates, self._tuning.turn_loads
        load_s = min(cost.load_s, estimates.loads.disk_load_s(candidate, request.model))  # a download needs no memory
        break_even_s = self._tuning.deferral_factor * math.fsum([hold.delay_s(turn_loads, load_s) for hold in holds]) / queue_state.weight
        turn_s = max([hold.turn_s(turn_loads, load_s) for hold in holds])
        used_s = max(0.0, min(queue_state.oldest_s, self._costs.now - min([hold.since for hold in holds])))
        # Queues that end turns sooner could overtake this one for ever.
        cycle_s = turn_s + turn_s / turn_loads + estimates.model_service_s(candidate, request.model)
        round_s = cycle_s * self._count_rivals(request.model, queue_state.oldest_s)
        left_s = min(min(break_even_s, turn_s) - used_s, round_s - queue_state.oldest_s, queue_state.may_wait_s)
        if left_s <= 0 or not self._fleet.rules.apply("load-deferral"):
            return None
        return Deferral(left_s, cost, rule=TURN_RULE, read_ahead_on="" if candidate.is_loading else candidate.node_id)

    def _count_rivals(self, model: str, within_s: float) -> int:
        """Count the models that were in demand lately and are not loaded, including `model`. Each may have had a turn, or be next."""
        demand = self._costs.demand
        wanted = {model, *demand.queued_by_model, *demand.requested_since(self._costs.now - within_s), *demand.remote_rates()}
        return sum([not self._fleet.has_ready(name) for name in wanted])

    def _defer_for_slot(self, request: PlacementRequest, queue_state: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """Return how long the request should stay in the scheduler's queue for a free worker slot, or None to send it now."""
        # binding would reload it and evict a third model
        if not cost.load_s and self._costs.eviction.may_be_evicted(candidate, request.model):
            return Deferral(EVICTION_POLL_S, cost)
        if queue_state.backlog:  # requests ahead in the queue go first
            return Deferral(max(self._tuning.lookahead_s, cost.queue_s), cost)
        # Stay queued for whichever replica is free first. A load with no expected time left may still be late, or fail.
        if request.model not in candidate.ready and self._is_ready_for(request):
            return Deferral(max(self._tuning.lookahead_s, min(cost.queue_s, cost.load_s)), cost)
        if cost.queue_s <= self._tuning.lookahead_s:
            return None
        # Otherwise one tenant's batches would keep the queue too long for another tenant's ready model.
        is_batch = cost.load_s or (
            request.tenant is not None and candidate.loading_into_memory() and self._fleet.rules.apply("tenant-binding")
        )
        max_wait_s = self._max_batch_wait_s(candidate, request) if is_batch else self._max_worker_wait_s(candidate, request, queue_state)
        return None if cost.queue_s <= max_wait_s else Deferral(cost.queue_s - max_wait_s, cost)

    def _max_batch_wait_s(self, candidate: Candidate, request: PlacementRequest) -> float:
        """Return how many seconds of work may queue on a worker that is still loading the request's model.

        The result is infinite unless tenant fairness applies, because queued requests keep the worker from evicting the new model too soon.
        """
        if request.tenant is None or not self._fleet.rules.apply("tenant-binding"):
            return math.inf
        return self._tuning.tenant_batch_loads * self._costs.estimates.loads.return_s(candidate, request.model)

    def _max_worker_wait_s(self, candidate: Candidate, request: PlacementRequest, queue_state: QueueState) -> float:
        """Return how many seconds of work may queue on the worker before further requests are kept in the scheduler's queue.

        A short queue on the worker keeps its slots from idling.
        """
        model, (ahead, _) = request.model, ahead_and_free(candidate, request.priority)
        slot_interval_s = self._costs.estimates.mixed_service_s(candidate, model) / candidate.state.slots
        long_queue = ahead + (2 if are_slots_plentiful(candidate) else 1)  # keeps the last request free to use another worker or replica
        # With several tenants, send only the next request: a long queue at the worker would shut out the other tenants' requests.
        if self._queued_share(candidate) >= long_queue and (
            queue_state.is_one_tenant or not ahead or (request.tenant is not None and not self._fleet.rules.apply("tenant-binding"))
        ):
            prefetch = self._tuning.prefetch_queued_deviations
        elif slot_interval_s < self._tuning.lookahead_s and any(
            len(self._fleet.ready_on(each)) == len(self._fleet) for each in candidate.ready
        ):
            prefetch = self._tuning.prefetch_replicated_deviations
        else:
            return self._tuning.lookahead_s
        if not self._fleet.rules.apply("prefetch"):
            return self._tuning.lookahead_s
        return min(self._tuning.prefetch_max_s, self._tuning.lookahead_s + prefetch * math.sqrt(self._tuning.lookahead_s * slot_interval_s))

    def _queued_share(self, candidate: Candidate) -> float:
        """Count the scheduler's queued requests that this worker would get if each model's queue were split evenly over its replicas."""
        queued = self._costs.demand.queued_by_model
        return math.fsum([queued[model] / len(self._fleet.ready_on(model)) for model in queued.keys() & candidate.ready])

    def _defer_load(self, request: PlacementRequest, queue_state: QueueState, candidate: Candidate, cost: Cost) -> Deferral | None:
        """Decide whether a request should stay queued instead of causing a cold start on this worker. Return None to send it now.

        It stays queued if the worker has no free memory yet, or if an extra replica can load in the background. It also stays queued while
        the eviction needed for the load would delay other users more than the model's requests have waited so far.
        """
        is_replica = self._is_ready_for(request)
        lacks_memory = cost.memory_s > self._tuning.lookahead_s
        may_replicate = is_replica and queue_state.can_send_commands and not queue_state.is_for_load
        # Load the replica while the request stays queued, but not behind another load, which it would evict unused.
        if may_replicate and not (lacks_memory and candidate.host.loading_into_memory()):
            return Deferral(self._tuning.lookahead_s, cost, candidate.place, rule="queue-replica")
        if lacks_memory and (is_replica or not self._may_drain(request.model, queue_state, candidate, cost)):
            return Deferral(cost.memory_s - self._tuning.lookahead_s, cost)
        break_even_s = self._break_even_s(request.model, queue_state, candidate, cost)
        if break_even_s <= queue_state.waited_s or is_replica:
            return None
        retry_in_s = (break_even_s - queue_state.waited_s) / max(1.0, queue_state.weight)
        return Deferral(retry_in_s, cost, rule="load-deferral") if self._fleet.rules.apply("load-deferral") else None

    def _may_drain(self, model: str, queue_state: QueueState, candidate: Candidate, cost: Cost) -> bool:
        """Return whether the worker should stop admitting requests for a busy model, to free its memory for `model`.

        A batching server is rarely idle, so its memory is freed only by a drain. All loads into that memory must first finish, and the
        worker must serve its queues, because a swap that leaves requests behind has to be repeated for them. A drain also ties the
        requests to this worker, so they first wait as long as it would take, in case some worker's model falls idle.
        """
        rivals = self._fleet.sharing_ram_with(candidate) if self._costs.eviction.shared_ram.lacks_ram(candidate, model) else [candidate]
        if candidate.queue_depth or any(map(_has_loads, rivals)):
            return False
        if queue_state.waited_s < self._break_even_s(model, queue_state, candidate, cost):
            return False
        has_had_turn = bool(self._costs.eviction.forecast_for(candidate, model).holds)
        if queue_state.waited_s < queue_state.weight * cost.memory_s and not has_had_turn:
            return False
        return not self._costs.other_queues_s(candidate, model)

    def _break_even_s(self, model: str, queue_state: QueueState, candidate: Candidate, cost: Cost) -> float:
        """Return the total wait of the model's queued requests at which a swap pays off.

        The mean wait is lowest if both models' requests lose the same time per swap. This model's requests, and those still to arrive, also
        wait for the drain and the load, so that time counts as already waited. Waiting spares only other users, so only their delay counts.
        """
        ready_in_s = cost.memory_s + cost.load_s
        ahead_s = (queue_state.weight + self._costs.demand.rate(model, self._costs.now) * ready_in_s / 2.0) * ready_in_s
        forecast = self._costs.eviction.forecast_for(candidate, model)
        others_s = (
            cost.eviction_s - forecast.own_s - self._costs.eviction.prices.tasks_delay_s(forecast.holds)
        )  # `_defer_for_turn` waits for those
        return self._tuning.deferral_factor * others_s - ahead_s - self._remote_wait_s(model, queue_state)

    def _remote_wait_s(self, model: str, queue_state: QueueState) -> float:
        """Estimate the total wait of the requests for this model that are queued in other schedulers, waiting for it to be loaded."""
        return self._costs.demand.remote_rate(model) * (queue_state.waited_s / queue_state.weight) ** 2 / 2

    def _is_ready_for(self, request: PlacementRequest) -> bool:
        """Return whether the request's model is loaded on at least one worker that is not on the request's exclusion list."""
        holders = self._fleet.ready_on(request.model)
        return any(each.node_id not in request.excluded for each in holders.values())


def _may_join_long_queue(candidate: Candidate, model: str, cost: Cost) -> bool:
    """Return whether a request would pass most of a worker's queue. Another scheduler may keep that queue long indefinitely."""
    if model not in candidate.ready or cost.load_s:
        return False
    if not cost.queue_s:
        return True
    has_place = candidate.queue_depth < MAX_WORKER_QUEUE + RESERVED_PLACES
    return has_place and len(candidate.ready) > 1 and ahead_in_turns(candidate, model) < RESERVED_PLACES / 2


def _has_loads(candidate: Candidate) -> bool:
    """Return whether the worker is loading a model, or has just been assigned one to load.

    An overdue start does not count: it may hang, and the worker ends it only for a load that it knows of.
    """
    loads = candidate.loading_into_memory()
    return any(not (each.overdue_s and each.size_bytes) for each in loads) or bool(candidate.unreported_loads())
