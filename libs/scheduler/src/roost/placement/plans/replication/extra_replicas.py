"""Check whether a model needs an extra replica, and find the least busy worker with unneeded memory for it."""

import math
from collections.abc import Iterable

from roost.cluster.request import PlacementRequest
from roost.placement.cost.surplus_memory import SurplusMemory
from roost.placement.plans.plan import PlanContext
from roost.placement.state.candidate import Candidate


class ExtraReplicas:
    """Checks whether a model could use another replica, and finds a worker with unused memory for it."""

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._fleet, self._eviction = context.fleet, context.eviction
        self._prospects = context.costs.prospects
        self._surplus = SurplusMemory(context.fleet, context.eviction)

    def invalidate(self) -> None:
        """Discard the cached count of spare memory. Call it after ordering a replica."""
        self._surplus.invalidate()

    def lacks_headroom(self, model: str, now: float) -> bool:
        """Return whether the workers that serve the model are nearly out of request slots."""
        fleet, tuning = self._fleet, self._tuning
        holders = [*fleet.ready_on(model).values(), *fleet.loading_on(model).values(), *fleet.about_to_load(model)]
        free = sum([each.free_slots_for(model) for each in holders])
        if free >= tuning.replica_headroom * math.sqrt(max(0, _slots(holders, model) - free - 1)):
            return False
        return self._eviction.demand.rate(model, now) * self._eviction.demand.window_s >= tuning.headroom_min_requests

    def is_burst(self, model: str, chosen: Candidate, backlog: int, now: float) -> bool:
        """Return whether a burst of requests justifies a second replica while worker `chosen` is still loading the first."""
        is_first = model in chosen.loading and not self._fleet.has_ready(model)
        return is_first and self._surplus.fits_all_models(chosen) and self.is_short_of_slots(model, backlog, now)

    def is_short_of_slots(self, model: str, backlog: int, now: float) -> bool:
        """Return whether a model with queued requests needs the request slots that another replica would add.

        Always True if the model is already loaded. Otherwise, compare its traffic with the slots of the workers that are loading it.
        """
        if self._fleet.has_ready(model):
            return True
        loading = self._fleet.loading_on(model)
        slots = _slots((*loading.values(), *self._fleet.about_to_load(model)), model)
        first = min(loading.values(), key=lambda each: each.state.models[model].ready_in_s)
        if self._eviction.estimates.is_service_known:
            busy_slots = self._eviction.demand.rate(model, now) * self._eviction.estimates.model_service_s(first, model)
            return busy_slots >= self._tuning.busy_utilization * slots
        waiting = 1 + backlog + sum(_waiting_for(model, candidate) for candidate in loading.values())
        return self._queue_growth(model, first, now) * waiting > slots

    def _queue_growth(self, model: str, first: Candidate, now: float) -> float:
        """Estimate the factor by which a model's queue will grow before its first replica, on worker `first`, finishes loading."""
        if not self._surplus.fits_all_models(first):
            return self._tuning.min_queue_growth
        load_s = self._eviction.estimates.full_load_s(first, model)
        elapsed_s = load_s - first.state.models[model].ready_in_s + first.entry.age_s(now)
        if self._tuning.max_queue_growth * elapsed_s <= load_s:
            return self._tuning.max_queue_growth
        return max(self._tuning.min_queue_growth, load_s / elapsed_s)

    def target(self, request: PlacementRequest, already_chosen: str, now: float, *, may_replace: bool) -> Candidate | None:
        """Return the least busy worker with spare memory for the request's model, or None. The worker `already_chosen` is skipped.

        `may_replace` allows evicting other models' surplus replicas.
        """
        eviction, model = self._eviction, request.model
        if not self._fleet.can_add_replica(model):
            return None
        rate, replicas = eviction.demand.rate(model, now), self._fleet.replica_count(model)
        targets = [
            each
            for each in self._fleet.loaders(model)
            if not (each.node_id in request.excluded or each.place == already_chosen or each.host.reserved.loads)
            and (eviction.fits_without_eviction(each, model) or (may_replace and self._may_replace(each, model, rate, replicas)))
            and self._surplus.allows(each, eviction.estimates.size_bytes(each, model), now)
        ]
        return min(targets, key=lambda each: self._rank(each, request), default=None)

    def _rank(self, candidate: Candidate, request: PlacementRequest) -> tuple[float, float]:
        """Rank a worker for a new replica: the fastest first, and then the least busy."""
        step_s = self._prospects.speeds_on(candidate, request.model).step_s if self._prospects.has_work(request) else 0.0
        return step_s, self._eviction.utilization(candidate)

    def _may_replace(self, candidate: Candidate, model: str, rate: float, replicas: int) -> bool:
        """Return whether the model has enough traffic to justify evicting unneeded replicas of other models from this worker."""
        eviction = self._eviction
        busy_slots = rate * eviction.estimates.model_service_s(candidate, model)
        if busy_slots > self._tuning.spare_utilization * candidate.state.slots * replicas or self._is_backed_up(model, candidate):
            return eviction.fits_at_no_cost(candidate, model)
        holders = self._fleet.ready_on(model).values()
        is_surging = (
            eviction.utilization(candidate) < self._tuning.surge_target_utilization
            and eviction.demand.queued(model) >= self._tuning.surge_requests_per_slot * _slots(holders, model) > 0
        )
        if not is_surging and any(eviction.utilization(holder) <= self._tuning.spare_utilization for holder in holders):
            return False  # neither this model nor its neighbors overload its workers
        covered = [
            each
            for each in eviction.costless_victims(candidate)
            if self._is_covered_elsewhere(each.replica.model, candidate.record_of(each.replica))
        ]
        return eviction.victims_for(candidate, model, covered) is not None

    def _is_backed_up(self, model: str, candidate: Candidate) -> bool:
        """Return whether the model's workers are full, with a queue long enough to justify a replica on worker `candidate`."""
        holders, estimates = self._fleet.ready_on(model).values(), self._eviction.estimates
        if candidate.is_loading or candidate.outstanding >= candidate.state.slots:
            return False
        if not holders or any(_has_idle_slot(each, model) for each in holders):
            return False
        waiting = self._eviction.demand.queued(model) + sum([each.state.queue_depth for each in holders])
        work_s = waiting * estimates.model_service_s(candidate, model)
        is_long = waiting >= self._tuning.backed_up_requests_per_slot * _slots(holders, model)
        return is_long and work_s >= self._tuning.backed_up_loads * estimates.full_load_s(candidate, model)

    def _is_covered_elsewhere(self, model: str, candidate: Candidate) -> bool:
        """Return whether another replica could take this worker's traffic for the model without becoming too busy."""
        eviction, holders = self._eviction, self._fleet.ready_on(model)
        busy_slots = eviction.demand.rate(model, eviction.now) * eviction.estimates.model_service_s(candidate, model)
        added, limit = busy_slots / len(holders) / candidate.state.slots, self._tuning.spare_utilization
        return any(eviction.utilization(holder) + added <= limit for holder in holders.values() if holder is not candidate)


def _slots(holders: Iterable[Candidate], model: str) -> int:
    return sum([each.slots_for(model) for each in holders])


def _has_idle_slot(holder: Candidate, model: str) -> bool:
    return holder.state.busy_slots < holder.state.slots and holder.state.models[model].in_flight < holder.slots_for(model)


def _waiting_for(model: str, candidate: Candidate) -> int:
    """Count the requests for the model that are queued on, or on their way to, a worker that is loading it."""
    status = candidate.state.models.get(model)
    return candidate.reserved.by_model.get(model, 0) + (0 if status is None else status.queued)
