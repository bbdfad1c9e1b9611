"""Find the worker on which another replica would remove the most delay, beyond what its load and its evictions cost.

The gain and the losses are rates (`cost/contention.py`), taken over one demand window. The last replica of a model in use is replaced only
if that model has a place on another worker or GPU, because its next request would otherwise take the machine back. Of several replicas, the
first by name always stay, so that replacements which do not yet know of each other cannot take them all.
"""

import heapq
import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from roost.cluster.decision import PlacementRequest
from roost.cluster.replica import Replica
from roost.scheduler.cost.contention import WORK_UTILIZATION, destroyed_s, load_of
from roost.scheduler.cost.memory import Victim
from roost.scheduler.cost.neighbours import requests_for, shares_cores
from roost.scheduler.cost.workloads import lone_request_s
from roost.scheduler.plans.plan import PlanContext, PlannedLoad
from roost.scheduler.plans.replication.model_balance import is_stable
from roost.scheduler.state.candidate import Candidate, load

MAX_CHECKED: Final = 64  # the least loaded workers


class _Replacement(NamedTuple):
    net_s: float
    planned: PlannedLoad


class WorkBalance:
    """Compares the models' contention."""

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._fleet = context.fleet
        self._costs = context.costs
        self._eviction = context.eviction
        self._estimates = context.costs.estimates
        self._places: dict[str, set[tuple[str, int]]] = {}  # the workers and GPUs to which a model could move, during one search

    def replicas(self, model: str) -> int:
        """Count the model's replicas, with those that are on their way."""
        return self._fleet.replica_count(model) + len(self._fleet.about_to_load(model))

    def relative_speed(self, candidate: Candidate, model: str) -> float:
        """Return how many of the model's present replicas a new one on this worker would be worth."""
        if shares_cores(self._fleet, candidate, model):
            return 0.0
        prospects = self._costs.prospects
        replicas = self._fleet.ready_on(model) or self._fleet.loading_on(model)
        typical = prospects.typical_of(candidate, model)
        own_s = lone_request_s(prospects.speeds_on(candidate, model), typical)
        if not (replicas and own_s):
            return 1.0
        sampled = [replicas[name] for name in sorted(replicas)[:MAX_CHECKED]]
        present_s = [lone_request_s(prospects.speeds_on(each, model), typical) for each in sampled]
        return len(sampled) / math.fsum([own_s / each_s if each_s else 1.0 for each_s in present_s])

    def replacement(self, request: PlacementRequest, now: float, delayed_s: float = 0.0) -> PlannedLoad | None:
        """Propose a replica of the request's model in place of other models' replicas, or return None if none would pay.

        `delayed_s` is by how much its requests have delayed each other in the last demand window.
        """
        model, fleet = request.model, self._fleet
        if not fleet.can_add_replica(model):
            return None
        workers = [each.host for each in fleet.loaders(model) if is_stable(each) and each.node_id not in request.excluded]
        others = [each for worker in workers for each in fleet.loaders_on(worker, model)]
        self._places.clear()
        losses: dict[Replica, float] = {}
        own_load = load_of(model, fleet, self._estimates, now)
        replicas = max(1, self.replicas(model))
        # A backlog delays more than the mean rate explains. Each request beyond the usual ones loses a second in every second.
        present = sum([requests_for(each, model) for each in fleet.ready_on(model).values()])
        observed = min(present - own_load.requests, delayed_s / self._eviction.demand.window_s)
        best = _Replacement(0.0, PlannedLoad("", model))
        for candidate, victims in self._options(heapq.nsmallest(MAX_CHECKED, others, key=load), request, now):
            if not victims or not self._all_have_places(candidate, victims, now):
                continue
            speed = self.relative_speed(candidate, model)
            gain = max(own_load.delay(replicas) - own_load.delay(replicas + speed), observed * speed / (replicas + speed))
            for victim in victims:
                if victim.replica not in losses:
                    losses[victim.replica] = self._loss(candidate, victim.replica.model, now)
            loss = math.fsum([losses[victim.replica] for victim in victims])
            net_s = self._net_s(candidate, model, victims, gain, loss)
            if net_s > best.net_s:
                why = f"its requests would wait {gain:.1f} s less each second, and those of the evicted models {loss:.1f} s more"
                best = _Replacement(net_s, PlannedLoad(candidate.place, model, why, tuple([each.replica for each in victims])))
        return best.planned if best.net_s else None

    def _options(self, loaders: list[Candidate], request: PlacementRequest, now: float) -> Iterator[tuple[Candidate, Sequence[Victim]]]:
        """Yield the models that a replica would replace on each worker, or on each of its GPUs."""
        for candidate in loaders:
            for victims in self._eviction.victims_by_card(candidate, request.model, self._evictable(candidate, request, now)).values():
                yield candidate, victims

    def _net_s(self, candidate: Candidate, model: str, victims: Sequence[Victim], gain: float, loss: float) -> float:
        window_s = self._eviction.demand.window_s
        drain_s = max([victim.evictable_in_s for victim in victims])
        load_s = self._estimates.loads.full_load_s(candidate, model)
        lost_s = math.fsum([destroyed_s(candidate.record_of(each.replica), each.replica.model, self._estimates) for each in victims])
        lost_s += self._eviction.sleepers_delay_s(candidate, model)
        return gain * (window_s - drain_s - load_s) - self._tuning.replacement_margin * (loss * window_s + lost_s + load_s)

    def _loss(self, candidate: Candidate, model: str, now: float) -> float:
        """Return the delay per second that a model's requests would gain with one replica less."""
        replicas = len(self._fleet.ready_on(model))
        if replicas <= 1:
            return self._eviction.demand.rate(model, now) * self._estimates.loads.return_s(candidate, model)
        other_load = load_of(model, self._fleet, self._estimates, now)
        return other_load.delay(replicas - 1) - other_load.delay(replicas)

    def _evictable(self, candidate: Candidate, request: PlacementRequest, now: float) -> list[Victim]:
        host = candidate.host
        return [
            each for each in self._eviction.victims(host) if self._may_evict(host.record_of(each.replica), each.replica.model, request, now)
        ]

    def _may_evict(self, candidate: Candidate, model: str, request: PlacementRequest, now: float) -> bool:
        fleet = self._fleet
        if fleet.is_at_min_replicas(model) or now < self._eviction.resident_until(candidate, model):
            return False
        if self._eviction.demand.queued(model) or candidate.state.models[model].queued:  # its slots are full, which `load_of` omits
            return False
        if fleet.working_count(model) > 1:
            return self._is_spare(candidate, model, request, now)
        if request.tenant is not None or candidate.state.models[model].in_flight:  # the model may serve another tenant
            return False
        return not self._must_move(candidate, model, now) or bool(self._places_for(candidate, model, request.model))

    def _must_move(self, candidate: Candidate, model: str, now: float) -> bool:
        """Return whether this is a model's last replica, and its next request would soon load it again."""
        if self._fleet.working_count(model) > 1:
            return False
        if self._costs.claims.keeps_from_spare(model):
            return True
        demand = self._eviction.demand
        active_share = demand.active_share(model, now, pause_s=self._estimates.loads.return_s(candidate, model))
        return active_share * demand.rate(model, now) * demand.window_s > 1.0

    def _all_have_places(self, candidate: Candidate, victims: Sequence[Victim], now: float) -> bool:
        """Return whether each victim that must move has another worker or GPU to itself."""
        taken: set[tuple[str, int]] = set()
        moving = [each.replica.model for each in victims if self._must_move(candidate, each.replica.model, now)]
        for places in sorted([self._places[model] for model in moving], key=len):
            if not (left := places - taken):
                return False
            taken.add(min(left))
        return True

    def _places_for(self, holder: Candidate, model: str, busy_model: str) -> set[tuple[str, int]]:
        """Return the like workers and their GPUs that have memory for a model, if need be in place of idle ones that are needed less."""
        if model in self._places:
            return self._places[model]
        shorter = self._fleet.contexts.of(model).shorter
        cost_s = self._eviction.prices.cost_s(holder, model, self._eviction.prices.usage(holder, model))
        members = [each for group in self._fleet.groups_for(model) for each in group.members]
        own = holder.state.models[model].footprint
        places = self._places[model] = set()
        for other in heapq.nsmallest(MAX_CHECKED, members, key=load):
            is_shorter = shorter.get(other.node_id, math.inf) < shorter.get(holder.node_id, math.inf)
            if is_shorter or model in other.state.failing or (holder.state.pools and not other.state.pools):
                continue
            is_own = other is holder.host
            if is_own and (own is None or not other.has_several_gpus):
                continue
            idle = [each for each in self._eviction.victims(other) if not each.is_protected and each.replica.model != busy_model]
            idle = [each for each in idle if not self._costs.claims.keeps_from_spare(each.replica.model)]  # the spare would go instead
            avoided = own.cards if is_own and own is not None else ()
            for card, victims in self._eviction.victims_by_card(holder if is_own else other, model, idle, avoided).items():
                if self._tuning.replacement_margin * math.fsum([each.cost_s for each in victims]) < cost_s:
                    places.add((other.node_id, card))
        return places

    def _is_spare(self, candidate: Candidate, model: str, request: PlacementRequest, now: float) -> bool:
        """Return whether one of a model's several replicas may go. A tenant may not overload another's model to get more than that has."""
        ready = self._fleet.ready_on(model)
        others = len(ready) - 1
        if candidate.place in heapq.nsmallest(max(1, self._fleet.min_replicas(model)), ready):
            return False
        is_unfair = request.tenant is not None and others <= self.replicas(request.model)
        if is_unfair and load_of(model, self._fleet, self._estimates, now).utilization(others) > WORK_UTILIZATION:
            return False
        usage = self._eviction.prices.usage(candidate, model)
        return usage.rate * usage.service_s <= self._tuning.spare_utilization * others * candidate.slots_for(model)
