"""Share a worker's model memory, and its time spent loading models, fairly between tenants.

A fair queue for slots is not enough, because a request also waits for its model. Three rules bound that wait:

1. The tenant that has used the least model load time per weight starts its load next.
2. A load does not evict the models that another tenant has used recently, up to that tenant's weighted share of the memory, unless the load
   cannot fit otherwise.
3. A model that must be evicted for a tenant's few requests does not first serve another tenant's long backlog. The backlog waits for the
   model to load again.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from roost.cluster.decision import NO_TENANT, Tenant
from roost.cluster.memory.pools import Holding
from roost.cluster.replica import Replica
from roost.scheduler.queueing.fairness import FairShareKey, Shares
from roost.worker.core.cache.budget import MemoryBudget
from roost.worker.core.cache.residency import Lease, Residency, Stage

# A tenant counts as using a model for this long after its last request: the longer of a fixed time and a number of the model's load times.
RECENT_S: Final = 10.0
RECENT_LOADS: Final = 2.0
MAX_RECENT_TENANTS: Final = 64  # remembered per model
# A backlog is preempted if its tenants have this many times more requests waiting than the load that needs the memory. Similar queues
# are not preempted, because alternating between their models would spend most of the worker's time on loads.
BACKLOG_RATIO: Final = 2
MIN_TURN_LOADS: Final = 0.25  # with equal weights, a model serves for this many of its load times before its backlog can be preempted


class FairLoads:
    """Chooses the next model load and limits what it may evict. `load_s` returns a model's expected load time in seconds."""

    def __init__(self, budget: MemoryBudget, load_s: Callable[[Residency], float]) -> None:
        self._budget = budget
        self._load_s = load_s
        self._shares = Shares()

    def used(self, residency: Residency, tenant: Tenant, now: float) -> None:
        """Record when a tenant last used a model, so that its recent models can be protected from eviction by other tenants."""
        recent = residency.recent_tenants
        recent.pop(tenant, None)
        recent[tenant] = now
        if len(recent) > MAX_RECENT_TENANTS:
            del recent[next(iter(recent))]

    def next_load(
        self, waiting: Mapping[Replica, Residency], resident: Mapping[Replica, Residency], now: float
    ) -> tuple[Residency, Tenant]:
        """Choose the next queued model load by weighted fair queueing. Return the load and the tenant to charge for its duration."""
        candidates: list[tuple[FairShareKey, Tenant, Replica]] = []
        seen: set[Tenant] = set()
        for place, load in enumerate(waiting.values()):
            old = resident.get(load.replica)
            if place and old is not None and old.stage is not Stage.ASLEEP:
                continue  # overtaking would undo the eviction of this model, and no tenant would be charged
            for tenant in (_tenants_of(load) or {NO_TENANT}) - seen:
                seen.add(tenant)
                candidates.append((self._shares.sort_key(tenant.name, 0, place, now, aging_s=math.inf), tenant, load.replica))
        _, tenant, replica = min(candidates)
        return waiting[replica], tenant

    def charge(self, load: Residency, tenant: Tenant, now: float) -> None:
        """Add the expected duration of a model load that has just started to the tenant's fair-share usage."""
        self._shares.charge(tenant, self._load_s(load), now)

    def evictable(
        self,
        candidates: list[Residency],
        resident: Mapping[Replica, Residency],
        replica: Replica,
        wanted: Holding,
        tenant: Tenant,
        now: float,
    ) -> list[Residency]:
        """Return the models that `tenant` may evict without taking other tenants' fair share of the worker's memory.

        The result keeps the eviction order of `candidates`. `replica` is the model to load, and `wanted` the memory that it needs. Another
        tenant's model is protected only if the new model still fits beside it.
        """
        loading = [each for each in resident.values() if each.stage is Stage.LOADING and each.is_in_use]
        kept = [each for each in resident.values() if each.is_fixed or (each.replica == replica and each.stage is Stage.ASLEEP)]
        by_value = [*kept, *loading, *reversed(candidates)]
        users = [self._users(each, now) for each in by_value]
        weights = {each.name: each.weight for each in sorted({tenant}.union(*users))}
        bytes_per_weight = self._budget.budget_bytes / math.fsum(weights.values())
        held_bytes = dict.fromkeys(weights, 0)
        for model, tenants in zip(by_value, users, strict=True):
            owners = {each.name for each in tenants if each.name != tenant.name}
            is_within_share = any(held_bytes[owner] < weights[owner] * bytes_per_weight for owner in owners)
            if is_within_share and model not in kept and self._budget.fits_soon(wanted, [*kept, model]):
                kept.append(model)
            if model in kept:
                for owner in owners:
                    held_bytes[owner] += model.size_bytes
        return [each for each in candidates if each not in kept]

    def preempted(self, victim: Residency, load: Residency, waiting_loads: Iterable[Residency], tenant: Tenant, now: float) -> list[Lease]:
        """Return the queued requests to postpone so that other tenants' backlogs do not delay a model load for `tenant`.

        `load` is the model waiting for memory, and `victim` the model to evict for it. Normally `victim` finishes all its queued requests
        first. Postponed requests instead run after `victim` is reloaded. The loads behind `load` wait for that memory too, so each
        other tenant's first one has the same right.
        """
        loads = list(waiting_loads)
        firsts = {tenant: load}
        for each in loads:
            if each.replica != victim.replica:
                for other in sorted(_tenants_of(each)):
                    firsts.setdefault(other, each)
        return next(filter(None, (self._backlog_before(victim, first, loads, owner, now) for owner, first in firsts.items())), [])

    def _backlog_before(
        self, victim: Residency, load: Residency, waiting_loads: list[Residency], tenant: Tenant, now: float
    ) -> list[Lease]:
        waiting = sum(lease.tenant is not None for lease in load.leases)
        backlog = [
            lease for lease in victim.leases if not lease.is_running and lease.tenant is not None and lease.tenant.name != tenant.name
        ]
        others = {lease.tenant for lease in backlog}
        elsewhere = sum(lease.tenant in others for each in waiting_loads if each is not load for lease in each.leases)
        if not waiting or not backlog or len(backlog) + elsewhere <= BACKLOG_RATIO * waiting:
            return []
        weight = max((lease.tenant or NO_TENANT).weight for lease in backlog)
        turn_s = MIN_TURN_LOADS * (victim.ready_at - victim.load_started_at) * weight / tenant.weight
        return backlog if now > victim.ready_at + turn_s else []

    def _users(self, model: Residency, now: float) -> set[Tenant]:
        """Return the tenants that use the model now or have used it recently. A sleeping model has none."""
        if model.stage is Stage.ASLEEP:
            return set()
        since = now - max(RECENT_S, RECENT_LOADS * (model.ready_at - model.load_started_at))
        return _tenants_of(model) | {tenant for tenant, used_at in model.recent_tenants.items() if used_at > since}


def _tenants_of(model: Residency) -> set[Tenant]:
    """Return the tenants of the model's running and queued requests."""
    return {lease.tenant for lease in model.leases if lease.tenant is not None}
