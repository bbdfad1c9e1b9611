"""Find a quiet model to replace with a replica of a hot one, when memory is full and one worker is much busier than another.

The replaced model has other replicas or is rarely requested. If the hot model alone overloads its workers, any quieter model may be
replaced. The replica pays off once the queueing delay that it would avoid reaches its cost: the load time plus evictions.

This suits clusters whose models only just fit. It lags if demand changes faster than it is measured. Sidecars do not use it, because they
would act independently.
"""

import heapq
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from roost.cluster.decision import PlacementRequest
from roost.scheduler.cost.memory import Victim
from roost.scheduler.plans.plan import PlanContext, PlannedLoad
from roost.scheduler.state.candidate import Candidate, load

MAX_CHECKED = 12  # least loaded workers, and cheapest models on each


class _BalanceOption(NamedTuple):
    """A proposal to evict rarely used models from a worker and load another replica of a busy model there.

    It pays off once the busy model's requests have queued for `break_even_s` seconds in total.
    """

    break_even_s: float
    planned: PlannedLoad


class ModelBalance:
    """Finds the cheapest way to even out worker load by replacing a quiet model with a replica of a hot one. Stateless."""

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._fleet, self._eviction = context.fleet, context.eviction
        self._claims = context.costs.claims

    def replica_within(self, request: PlacementRequest, delay_s: float) -> PlannedLoad | None:
        """Propose another replica of the request's model in place of quieter models, or return None if that would not pay off.

        `delay_s` is the total time that the model's requests have recently spent queued.
        """
        fleet, model = self._fleet, request.model
        if not fleet.has_ready(model) or fleet.loading_on(model) or fleet.about_to_load(model):
            return None
        hot_worker = min(fleet.ready_on(model).values(), key=self._eviction.utilization)
        busy = self._eviction.utilization(hot_worker)
        best = min(self._options(request, busy), default=None) if busy >= self._tuning.housing_min_utilization else None
        if best is None or best.break_even_s > delay_s:
            return None
        return best.planned._replace(why=f"{hot_worker.node_id} is at {busy:.0%} slot utilization")

    def _options(self, request: PlacementRequest, busy: float) -> Iterator[_BalanceOption]:
        others = (each for each in self._fleet.loaders(request.model) if each.node_id not in request.excluded and is_stable(each))
        for other in heapq.nsmallest(MAX_CHECKED, others, key=load):
            if other.state.queue_depth:  # utilization assumes equal use of replicas; a worker with a queue is already busy
                continue
            gap = busy - self._eviction.utilization(other)
            if gap >= self._tuning.housing_min_gap and (replica := self._replica_option(request, other, gap / busy)) is not None:
                yield replica

    def _replica_option(self, request: PlacementRequest, candidate: Candidate, avoided_share: float) -> _BalanceOption | None:
        """Propose loading another replica of the request's model on this worker, evicting quieter models. Return None if impossible.

        The proposal says how much queueing delay would justify it. `avoided_share` is the fraction of that delay that the replica would
        remove.
        """
        eviction, model = self._eviction, request.model
        if not self._fleet.can_add_replica(model):
            return None
        load_s = eviction.estimates.loads.full_load_s(candidate, model)
        allowed = (each for each in self._evictable(candidate) if self._may_evict(each.replica.model, request, candidate))
        evicted = eviction.victims_for(candidate, model, allowed)
        if evicted is None:
            return None
        plan = eviction.forecast_for(candidate, model)
        return _BalanceOption(
            (load_s + plan.memory_s + plan.eviction_s + plan.freed_slots + plan.unload_s + plan.own_s) / avoided_share,
            PlannedLoad(candidate.place, model, in_place_of=tuple([each.replica for each in evicted])),
        )

    def _may_evict(self, resident: str, request: PlacementRequest, candidate: Candidate) -> bool:
        """Return whether the loaded model `resident` is quiet enough to be evicted for another replica of the request's model."""
        eviction, model, replicas = self._eviction, request.model, self._fleet.working_count(resident)
        is_rare = eviction.demand.rate(resident, eviction.now) * eviction.estimates.loads.full_load_s(candidate, resident) <= 1.0
        hot_utilization, utilization = eviction.replica_utilization(candidate, model), eviction.replica_utilization(candidate, resident)
        is_overloaded = hot_utilization > self._tuning.overload_utilization and eviction.demand.queued(model) > 0
        may_lose_dedicated_worker = (
            is_overloaded
            and utilization < self._tuning.dedicated_utilization
            and not (request.tenant is not None and self._fleet.rules.apply("tenant-housing"))  # `resident` may serve another tenant
        )
        may_lose_last_replica = (is_rare or is_overloaded) if len(candidate.ready) > 1 else may_lose_dedicated_worker
        if (replicas <= 1 and not may_lose_last_replica) or self._claims.keeps_from_spare(resident):
            return False
        return utilization * replicas / max(1, replicas - 1) <= self._tuning.housing_victim_ratio * hot_utilization

    def _evictable(self, candidate: Candidate) -> Iterator[Victim]:
        ready = (each for each in self._eviction.victims(candidate) if each.replica.model in candidate.record_of(each.replica).ready)
        return islice((each for each in ready if not self._fleet.is_at_min_replicas(each.replica.model)), MAX_CHECKED)


def is_stable(candidate: Candidate) -> bool:
    """Return whether the worker has no pending model loads and no failing models. With several GPUs, loads may have begun."""
    host = candidate.host
    if host.reserved.loads or any(isinstance(name, str) for name in host.state.failing):
        return False
    return all(each.is_ready or each.size_bytes for each in host.statuses) if host.has_several_gpus else not host.loading
