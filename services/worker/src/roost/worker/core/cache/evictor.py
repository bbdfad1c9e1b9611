"""Free memory for a load: choose the models to evict, then unload them, drain them or put them to sleep."""

from __future__ import annotations

import math
from collections.abc import Callable

from roost.cluster.memory.pools import Holding
from roost.placement.queueing.fairness import Tenant
from roost.worker.core.cache.residency import CacheEffect, Cause, Residency, Stage
from roost.worker.core.cache.sleep import begin_sleep, may_sleep
from roost.worker.core.cache.table import ResidencyTable, move_leases
from roost.worker.core.cache.victims import VictimOrder
from roost.worker.core.fair.loads import FairLoads


class Evictor:
    """Applies the eviction policy `order`. Models for which `keeps` returns true are evicted last."""

    def __init__(self, table: ResidencyTable, order: VictimOrder, keeps: Callable[[str], bool], max_sleepers: int) -> None:
        self.fair: FairLoads | None = None
        self._table = table
        self._budget = table.budget
        self._order = order
        self._keeps = keeps
        self._max_sleepers = max_sleepers

    def free_memory(
        self, wanted: Holding, head: Residency | None, tenant: Tenant | None, effects: list[CacheEffect], now: float
    ) -> set[str]:
        """Evict models to free the amount of memory `wanted`.

        Idle models are evicted at once. Busy models must finish their requests first, and their names are returned. `head` is the model
        waiting to load, or None if the aim is only to get back within the memory budget.
        """
        closing = [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        named = {name: place for place, name in enumerate(() if head is None else head.in_place_of)}
        candidates = [each for each in self._victims(now) if head is None or each.name != head.name or each.awake is None]
        if head is not None and tenant is not None:
            candidates = self._fair_victims(candidates, wanted, head, tenant, now)
        holder = None if head is None else self._table.port_holder(head.name)
        displaced = [] if holder is None or holder.stage is Stage.CLOSING else [holder]
        others = sorted([each for each in candidates if each is not holder], key=lambda each: named.get(each.name, math.inf))
        victims = self._budget.victims(wanted, [*closing, *displaced], others)
        victims += [each for each in displaced if not (each.stage is Stage.LOADING and each.is_in_use)]  # its own requests run first
        draining: set[str] = set()
        for victim in victims:
            if head is not None and tenant is not None:
                self._preempt(victim, head, tenant, now)
            if victim.is_in_use:
                self._table.set_draining(victim, is_draining=True)
                draining.add(victim.name)
            else:
                sleeps = self._max_sleepers > 0 and victim is not holder and may_sleep(self._budget, victim, wanted, [*closing, *victims])
                effects.append(
                    self._table.close(victim, is_eviction=True, cause=Cause("low_memory") if head is None else Cause("evicted", head.name))
                )
                victim.closing_since = now
                if sleeps:
                    self._go_to_sleep(victim, effects)
        return draining

    def likely_gpus(self, wanted: Holding, now: float) -> tuple[int, ...]:
        """Return the GPUs that a load would probably get. A scheduler or a tenant's share may choose other victims."""
        closing = [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        return self._budget.gpus_after(wanted, closing, sorted(self._victims(now), key=lambda each: not each.is_draining))

    def _fair_victims(self, candidates: list[Residency], wanted: Holding, head: Residency, tenant: Tenant, now: float) -> list[Residency]:
        """Return the models in `candidates` that `tenant` may evict without taking other tenants' fair share of memory.

        `head` is the model waiting to load. Models that a scheduler explicitly asked to evict are always included.
        """
        if self.fair is None:
            return candidates
        named = head.in_place_of if any(lease.tenant is None for lease in head.leases) else ()
        unnamed = [each for each in candidates if each.name not in named and each.name != head.name]
        evictable = self.fair.evictable(unnamed, self._table.resident, head.name, wanted, tenant, now)
        return [each for each in candidates if each in evictable or each not in unnamed]

    def _preempt(self, victim: Residency, head: Residency, tenant: Tenant, now: float) -> None:
        """Evict the model `victim` sooner if its queued requests would unfairly delay a model load for another tenant.

        A model normally finishes its queued requests before eviction. Here they are postponed until the model is reloaded.
        """
        if self.fair is not None and (backlog := self.fair.preempted(victim, head, self._table.waiting.values(), tenant, now)):
            move_leases(backlog, victim, self._table.queue_reload(victim))

    def _go_to_sleep(self, victim: Residency, effects: list[CacheEffect]) -> None:
        """Put an evicted model to sleep (weights in host RAM). At the limit of sleeping models, unload the least recently used one."""
        sleepers = [each for each in self._table.resident.values() if each.awake is not None and each.stage is not Stage.LOADING]
        if len(sleepers) >= self._max_sleepers:
            if not (asleep := [each for each in sleepers if each.stage is Stage.ASLEEP and each.name not in self._table.waiting]):
                return
            effects.append(
                self._table.close(min(asleep, key=lambda each: each.last_use), is_eviction=False, cause=Cause("evicted", victim.name))
            )
        begin_sleep(self._budget, victim)

    def _victims(self, now: float) -> list[Residency]:
        """Return the models that may be evicted, in eviction order.

        Idle models come first, then draining models. Sleeping models and models with a minimum replica count come later. The eviction
        policy breaks ties.
        """
        candidates = [
            residency
            for residency in self._table.resident.values()
            if residency.size_bytes > 0
            and not residency.is_fixed
            and (residency.stage in (Stage.READY, Stage.ASLEEP) or (residency.stage is Stage.LOADING and not residency.is_in_use))
        ]
        rank, keeps = self._order.rank, self._keeps
        return sorted(
            candidates,
            key=lambda each: (each.is_in_use, not each.is_draining, each.stage is Stage.ASLEEP, keeps(each.name), rank(each, now)),
        )
