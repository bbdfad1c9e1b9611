"""Decide when a model's traffic justifies an extra replica, and on which worker.

The more a replica would displace, the more waiting it takes to justify it:

1. `headroom-replica`: the model's workers are nearly out of slots. Load into free memory (square-root staffing; Halfin and Whitt, 1981).
2. `burst-replica`: a burst waits for the model's first load, and a worker has memory for all models. Load into free memory.
3. `spare-replica`: the model's total queueing delay reaches a fraction of its load time. Load into free memory. Once the delay reaches
   the whole load time, other models' surplus replicas may be evicted too.
4. `housing`: that delay also covers the cost of evicting a quieter model from a less busy worker. Load in its place.
5. `queue-replica`: the policy found that a single request's wait costs more than a load and its evictions. Load where the policy chose,
   while the request stays queued for whichever replica is free first.

Those count the wait for slots. A batching server has free slots long after its requests have begun to slow each other:

6. `work-replica`: the share of that contention which a replica would have removed reaches its load time. Load into free memory, or else
   in place of replicas that their models need less (`work_balance.py`).

Waits are predicted, so none of them counts until a worker has seen two of the model's requests at once, or they have queued.
The plan `spare-memory` enables steps 1 to 3, `housing` step 4, and `copies` step 5. Step 6 needs the first for free memory, and the
second to evict.

Weaknesses: it ignores that a load can slow running requests. Schedulers that see only part of the demand add replicas later.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from roost.cluster.decision import PlacementRequest
from roost.cluster.models.tiers import StorageTier
from roost.scheduler.cost.surplus_memory import SurplusMemory
from roost.scheduler.plans.plan import Plan, PlanContext, PlannedLoad
from roost.scheduler.plans.replication.model_balance import ModelBalance
from roost.scheduler.plans.replication.queueing_delay import QueueingDelay, QueueingDelays
from roost.scheduler.plans.replication.work_balance import WorkBalance
from roost.scheduler.policies.choice import Choice, Deferral
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.reservations import LOAD_COMMAND_TIMEOUT_S

REPLICATION_PLANS: Final = ("copies", "spare-memory", "housing")
RECHECK_S: Final = 0.25  # delay before looking again when no worker was worth a replica
REPLACEMENT_CHECK_LOADS: Final = 0.05  # between searches for a replica to replace, each of which prices many workers
MAX_TRACKED: Final = 10_000  # models; beyond this, expired entries are dropped


class ExtraReplicas:
    """Checks whether a model could use another replica, and finds a worker with unused memory for it."""

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._fleet, self._eviction = context.fleet, context.eviction
        self._prospects = context.costs.prospects
        self._claims = context.costs.claims
        self.surplus = SurplusMemory(context.fleet, context.eviction)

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
        return is_first and self.surplus.fits_all_models(chosen) and self.is_short_of_slots(model, backlog, now)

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
        if not self.surplus.fits_all_models(first):
            return self._tuning.min_queue_growth
        load_s = self._eviction.estimates.loads.full_load_s(first, model)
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
            and self.surplus.allows(each, eviction.estimates.size_bytes(each, model), now)
            and not self._claims.evicts_better_claim(each, request)
        ]
        return min(targets, key=lambda each: self._rank(each, request), default=None)

    def _rank(self, candidate: Candidate, request: PlacementRequest) -> tuple[float, bool, float]:
        """Rank a worker for a new replica: the fastest first, then one where it sleeps, and then the least busy."""
        step_s = self._prospects.speeds_on(candidate, request.model).step_s if self._prospects.has_work(request) else 0.0
        is_start = self._eviction.estimates.loads.tier(candidate, request.model) is not StorageTier.ASLEEP
        return step_s, is_start, self._eviction.utilization(candidate)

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
        return is_long and work_s >= self._tuning.backed_up_loads * estimates.loads.full_load_s(candidate, model)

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


class ReplicaController(Plan):
    """Adds replicas of models whose requests queue or whose workers are nearly full. `plans` names the enabled replication rules."""

    def __init__(self, context: PlanContext, plans: Collection[str] = REPLICATION_PLANS, *, is_view_shared: bool = False) -> None:
        self._fleet, self._tuning, self._rules = context.fleet, context.fleet.tuning, context.fleet.rules
        self._costs = context.costs
        self._follows_policy = "copies" in plans
        self._uses_surplus_memory = "spare-memory" in plans
        self._replaces = "housing" in plans
        # Each sidecar sees other waits, and would evict another model for the same purpose. They all see the same reported work.
        self._rebalances = self._replaces and not is_view_shared
        self._delays = QueueingDelays(context)
        self._contention = QueueingDelays(context)
        self._work = WorkBalance(context)
        self._extra = ExtraReplicas(context)
        self._balance = ModelBalance(context)
        self._last_command: dict[str, tuple[float, str]] = {}  # time and worker of each model's last `queue-replica`

    def on_hit(self, request: PlacementRequest, now: float) -> PlannedLoad | None:
        if not (self._uses_surplus_memory and self._extra.lacks_headroom(request.model, now)):
            return None
        if self._fleet.has_one_caller(request.model):
            return None
        target = self._extra.target(request, "", now, may_replace=False)
        if target is None or not self._rules.apply("headroom-replica"):
            return None
        return self._in_surplus_memory(target, request.model, "its workers are nearly out of slots, and memory is free", now)

    def on_wait(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> Sequence[PlannedLoad]:
        if not (self._uses_surplus_memory or self._replaces) or (not backlog and self._fleet.has_one_caller(request.model)):
            return ()
        model, extra, load = request.model, self._extra, None
        delay = self._delays.add(request, choice, backlog, now)
        if self._uses_surplus_memory and isinstance(choice, Choice) and extra.is_burst(model, choice.candidate, backlog, now):
            target = extra.target(request, "", now, may_replace=False)
            if target is not None and self._rules.apply("burst-replica"):
                load = self._in_surplus_memory(target, model, "a burst is waiting for its first load; memory is free", now)
        elif delay is not None and now >= delay.next_check_at:
            load = self._for_delay(request, delay, choice.replicate_to if isinstance(choice, Deferral) else "", backlog, now)
        if load is None and choice.cost is not None and choice.cost.contention_s:
            load = self._for_contention(request, choice.cost.contention_s, now)
        return () if load is None else (load,)

    def _for_contention(self, request: PlacementRequest, contention_s: float, now: float) -> PlannedLoad | None:
        """Count a request's contention, and propose another replica if that would have saved more than its load takes."""
        model = request.model
        replicas = self._work.replicas(model)
        if not replicas:
            return None
        delay = self._contention.record(request, contention_s, now)
        if now < delay.next_check_at or delay.total_s / (replicas + 1) < self._tuning.free_replica_loads * self._delays.load_s(model):
            return None
        delay.next_check_at = now + RECHECK_S
        load = self._in_free_memory(request, delay, replicas, now) if self._uses_surplus_memory else None
        if load is None and self._replaces:
            delay.next_check_at = now + max(RECHECK_S, REPLACEMENT_CHECK_LOADS * self._delays.load_s(model))
            load = self._work.replacement(request, now, delay.total_s)
        if load is None or not self._rules.apply("work-replica"):
            return None
        self._contention.reset(model, now)
        self._extra.surplus.invalidate()
        return load

    def _in_free_memory(self, request: PlacementRequest, delay: QueueingDelay, replicas: int, now: float) -> PlannedLoad | None:
        model = request.model
        target = self._extra.target(request, "", now, may_replace=False)
        if target is None:
            return None
        speed = self._work.relative_speed(target, model)
        load_s = self._costs.estimates.loads.full_load_s(target, model)
        cost_s = self._tuning.free_replica_loads * load_s + self._costs.eviction.sleepers_delay_s(target, model)
        if not speed or delay.total_s * speed / (replicas + speed) < cost_s:
            return None
        why = f"its requests delayed each other by {delay.total_s:.1f} s in {now - delay.since:.1f} s, and a load takes {load_s:.1f} s"
        return PlannedLoad(target.place, model, why, evicts_no_other=True)

    def on_deferred(self, request: PlacementRequest, deferral: Deferral, now: float) -> PlannedLoad | None:
        """Load the replica that the routing policy proposes for a queued request.

        To keep one long queue from triggering many replicas, wait until the last one is ready or LOAD_COMMAND_TIMEOUT_S has passed.
        """
        model = request.model
        if not (self._follows_policy and deferral.replicate_to):
            return None
        sent_at, node_id = self._last_command.get(model, (-math.inf, ""))
        if sent_at + LOAD_COMMAND_TIMEOUT_S > now and node_id not in self._fleet.ready_on(model):
            return None
        if len(self._last_command) >= MAX_TRACKED:
            self._last_command = {name: order for name, order in self._last_command.items() if order[0] + LOAD_COMMAND_TIMEOUT_S > now}
        self._last_command[model] = now, deferral.replicate_to
        if deferral.in_place_of:
            why = "it has no replica, and those that it evicts are spare or beyond their tenant's share"
            return PlannedLoad(deferral.replicate_to, model, why, deferral.in_place_of, evicts_no_other=True)
        return PlannedLoad(deferral.replicate_to, model, "queueing costs more than loading a replica")

    def _for_delay(self, request: PlacementRequest, delay: QueueingDelay, proposed: str, backlog: int, now: float) -> PlannedLoad | None:
        """Propose another replica of the request's model if its total queueing delay justifies the load. Otherwise return None.

        If the routing policy has already picked a worker for a new replica, `proposed` is that worker's name.
        """
        model = request.model
        load_s = self._delays.load_s(model)
        if delay.total_s < self._tuning.free_replica_loads * load_s or not self._extra.is_short_of_slots(model, backlog, now):
            return None
        delay.next_check_at = now + RECHECK_S
        target = self._extra.target(request, proposed, now, may_replace=delay.total_s >= load_s) if self._uses_surplus_memory else None
        is_worth_it = target is not None and delay.total_s >= self._costs.eviction.sleepers_delay_s(target, model)
        if target is not None and is_worth_it and self._rules.apply("spare-replica"):
            return self._in_surplus_memory(target, model, f"{delay.describe(now)}, a load takes {load_s:.1f} s", now)
        if not self._rebalances or proposed or delay.total_s < load_s:
            return None
        load = self._balance.replica_within(request, delay.total_s)
        if load is None or not self._rules.apply("housing"):
            return None
        why = f"{load.why}, and {model}'s {delay.describe(now)}"
        for holder in self._fleet.ready_on(model).values():
            for neighbour in holder.ready:  # their delay had the same cause
                self._delays.reset(neighbour, now)
        return load._replace(why=why)

    def _in_surplus_memory(self, target: Candidate, model: str, why: str, now: float) -> PlannedLoad:
        self._delays.reset(model, now)
        self._extra.surplus.invalidate()
        return PlannedLoad(target.place, model, why, evicts_no_other=True)
