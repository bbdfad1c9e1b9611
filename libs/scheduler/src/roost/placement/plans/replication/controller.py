"""Decide when a model's traffic justifies an extra replica.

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
from collections.abc import Collection, Sequence
from typing import Final

from roost.cluster.request import PlacementRequest
from roost.placement.plans.plan import Plan, PlanContext, PlannedLoad
from roost.placement.plans.replication.extra_replicas import ExtraReplicas
from roost.placement.plans.replication.model_balance import ModelBalance
from roost.placement.plans.replication.queueing_delay import QueueingDelay, QueueingDelays
from roost.placement.plans.replication.work_balance import WorkBalance
from roost.placement.policies.policy import Choice, Deferral
from roost.placement.state.candidate import Candidate
from roost.placement.state.reservations import LOAD_COMMAND_TIMEOUT_S

REPLICATION_PLANS: Final = ("copies", "spare-memory", "housing")
RECHECK_S: Final = 0.25  # delay before looking again when no worker was worth a replica
REPLACEMENT_CHECK_LOADS: Final = 0.05  # between searches for a replica to replace, each of which prices many workers
MAX_TRACKED: Final = 10_000  # models; beyond this, expired entries are dropped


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
        self._extra.invalidate()
        return load

    def _in_free_memory(self, request: PlacementRequest, delay: QueueingDelay, replicas: int, now: float) -> PlannedLoad | None:
        model = request.model
        target = self._extra.target(request, "", now, may_replace=False)
        if target is None:
            return None
        speed = self._work.relative_speed(target, model)
        load_s = self._costs.estimates.full_load_s(target, model)
        if not speed or delay.total_s * speed / (replicas + speed) < self._tuning.free_replica_loads * load_s:
            return None
        why = f"its requests delayed each other by {delay.total_s:.1f} s in {now - delay.since:.1f} s, and a load takes {load_s:.1f} s"
        return PlannedLoad(target.place, model, why, evicts_no_other=True)

    def on_deferred(self, request: PlacementRequest, deferral: Deferral, now: float) -> PlannedLoad | None:
        """Load the extra replica that the routing policy proposes for a queued request.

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
        if target is not None and self._rules.apply("spare-replica"):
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
        self._extra.invalidate()
        return PlannedLoad(target.place, model, why, evicts_no_other=True)
