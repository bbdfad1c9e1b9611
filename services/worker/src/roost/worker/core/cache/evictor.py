"""Free memory for a load: choose the models to evict, then unload them, drain them or put them to sleep."""

import math
from collections.abc import Callable, Sequence
from typing import Final

from roost.cluster.decision import Tenant
from roost.cluster.errors import Preempted
from roost.cluster.memory.pools import Holding
from roost.cluster.memory.victims import EvictionOrder
from roost.cluster.names import BACKGROUND
from roost.cluster.replica import Replica
from roost.cluster.worker_state import AgentTasks
from roost.scheduler.tuning.values import DEFAULT_TUNING
from roost.worker.core.cache.ram_division import NOT_SHARED, RamShare
from roost.worker.core.cache.residency import CacheEffect, Cause, RejectLeases, Residency, Stage
from roost.worker.core.cache.sleep import needs_of
from roost.worker.core.cache.sleepers import Sleepers
from roost.worker.core.cache.table import ResidencyTable, move_leases
from roost.worker.core.cache.victims import VictimOrder
from roost.worker.core.fair.loads import FairLoads

UNKNOWN_FOR_S: Final = 1.0  # until a load has reached every sidecar, and the requests that they sent meanwhile have arrived

BLOCKED_FOR_S: Final = 5.0  # before a load whose victims are blocked looks for others
LATE_BLOCK_S: Final = 600.0  # a third of the longest that a request waits by default

TasksOf = Callable[[Replica, float], AgentTasks | None]
"""Returns a model's unfinished tasks at a given time, or None if it has none."""


class Evictor:
    """Applies the eviction policy `order`. Models for which `keeps` returns true are evicted last."""

    def __init__(
        self,
        table: ResidencyTable,
        order: VictimOrder,
        keeps: Callable[[Replica], bool],
        sleepers: Sleepers,
        tasks_of: TasksOf,
        overdue_after_s: Callable[[Replica], float],
    ) -> None:
        self._overdue_after_s = overdue_after_s
        self._tasks_of = tasks_of
        self.fair: FairLoads | None = None
        self._table = table
        self._budget = table.budget
        self._order = order
        self._keeps = keeps
        self._sleepers = sleepers

    def free_memory(
        self, wanted: Holding, head: Residency | None, tenant: Tenant | None, effects: list[CacheEffect], now: float
    ) -> set[Replica]:
        """Evict models to free the amount of memory `wanted`.

        Idle models are evicted at once. Busy models must finish their requests first, and are returned. `head` is the model
        waiting to load, or None if the aim is only to get back within the memory budget.
        """
        closing = [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        named = {replica: place for place, replica in enumerate(() if head is None else self.named_victims(head, now))}
        candidates = self._victims(now) if head is None else self._candidates(wanted, head, tenant, closing, now)
        holder = None if head is None else self._table.port_holder(head.replica)
        displaced = [] if holder is None or holder.stage is Stage.CLOSING else [holder]
        displaced += [] if head is None else head.displaced_siblings
        others = sorted(
            [each for each in candidates if each is not holder and each not in displaced],
            key=lambda each: named.get(each.replica, math.inf),
        )
        victims = self._choose(wanted, [*closing, *displaced], others, head, now)
        victims += [
            each for each in displaced if each.stage is not Stage.LOADING or each.urgency == BACKGROUND
        ]  # its own requests run first
        draining: set[Replica] = set()
        if head is not None and self._must_wait(head, victims, now):
            return draining
        for victim in victims:
            if self._table.has_priorities:
                self._clear_queue(victim, 0 if head is None else head.urgency, effects, now)
            if head is not None and tenant is not None:
                self._preempt(victim, head, tenant, now)
            # A wake ends soon, and the server can then sleep again instead of being stopped.
            is_waking = victim.stage is Stage.LOADING and victim.awake is not None
            if victim.is_in_use or is_waking:
                self._table.set_draining(victim, is_draining=True)
                draining.add(victim.replica)
            elif victim.stage is not Stage.CLOSING:  # a sleeper may just have given its RAM to another victim
                effects += self._evict(victim, wanted, head, None if victim in displaced else [*closing, *victims], now)
        return draining

    def named_victims(self, load: Residency, now: float) -> tuple[Replica, ...]:
        """Return the models that a load evicts first. Only a plan's load insists on one that an overdue request holds."""
        named = load.idle_victims or load.in_place_of
        if all(lease.evicts_no_other for lease in load.leases):
            return named
        resident = self._table.resident
        return tuple([each for each in named if each not in resident or not self.is_blocked(resident[each], now)])

    def _candidates(self, wanted: Holding, head: Residency, tenant: Tenant | None, closing: list[Residency], now: float) -> list[Residency]:
        """Return the models that priorities and tenants' shares let a load evict, in eviction order."""
        candidates = [each for each in self._victims(now) if each.replica != head.replica or each.awake is None]
        if self._table.has_priorities:
            candidates = self._less_urgent(candidates, wanted, head.urgency, now)
        if tenant is None:
            return candidates
        fair = self._fair_victims(candidates, wanted, head, tenant, now)
        # The models that are spared for their priority and those spared for their tenant may leave too little together.
        return fair if not self._table.has_priorities or self._budget.fits_after(wanted, [*closing, *fair], Holding(0)) else candidates

    def may_replace(self, idle: Sequence[Replica], wanted: Holding, head: Residency, tenant: Tenant | None, now: float) -> bool:
        """Return whether those of the `idle` models that a load may evict hold enough memory for it."""
        closing = [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        allowed = [each for each in self._candidates(wanted, head, tenant, closing, now) if each.replica in idle]
        return self._budget.fits_after(wanted, [*closing, *allowed], Holding(0))

    def _evict(
        self, victim: Residency, wanted: Holding, head: Residency | None, leaving: list[Residency] | None, now: float
    ) -> list[CacheEffect]:
        """Stop an idle model, unless it can sleep and `wanted` then fits beside all those `leaving`. Without those, it may not sleep."""
        cause = Cause("low_memory") if head is None else Cause("evicted", head.model)
        if leaving is not None:
            return self._sleepers.evict(victim, wanted, leaving, cause, now, may_displace=head is not None)
        victim.closing_since = now
        return [self._table.close(victim, is_eviction=True, cause=cause)]

    def set_aside(self, idle: Residency, cause: Cause | None, now: float) -> list[CacheEffect]:
        """Put an idle model to sleep although no load needs its memory, or stop it if it cannot sleep."""
        effects = self._evict(idle, Holding(0), None, [idle], now)
        idle.unload_cause, idle.is_evicted = cause, False
        return effects

    def _choose(
        self, wanted: Holding, closing: list[Residency], candidates: list[Residency], head: Residency | None, now: float
    ) -> list[Residency]:
        """Return the victims of a load. Further models go too, if all can then sleep instead of being stopped."""
        victims = self._budget.victims(wanted, closing, candidates, self._budget.share)
        if not self._sleepers.limit or not any(each.asleep is not None for each in victims):
            return victims
        idle = [each for each in candidates if each in victims or not each.is_in_use]
        sleeping = self._budget.victims_that_sleep(wanted, closing, idle)
        stopped = [each for each in sleeping or victims if each.parking is None and (sleeping is None or each.stage is Stage.ASLEEP)]
        if stopped and head is not None and not head.urgency > 0:
            awake = [each for each in candidates if each.stage is not Stage.ASLEEP]
            if (instead := self._sleepers.instead_of_stopping(stopped, wanted, closing, awake, now)) is not None:
                return instead
        return sleeping or victims

    def _must_wait(self, head: Residency, victims: list[Residency], now: float) -> bool:
        """Return whether a load leaves its victims alone for now. Record those that are blocked."""
        head.blocked_by = ()
        if any(self._has_turn_before(victim, head, now) for victim in victims):
            return True
        for victim in victims:
            victim.wanted_since = min(victim.wanted_since, now)
        head.blocked_by = tuple([each for each in victims if self.is_blocked(each, now)])
        head.blocked_until = now + BLOCKED_FOR_S
        return bool(head.blocked_by)

    def is_blocked(self, residency: Residency, now: float) -> bool:
        """Return whether an overdue request keeps a model in memory, so that a drain would only stop its other requests.

        That request must have begun within LATE_BLOCK_S of when the memory was first wanted, so that the swap does not starve.
        """
        if not residency.running:
            return False
        since = residency.running_since
        return since <= residency.wanted_since + LATE_BLOCK_S and now - since > self._overdue_after_s(residency.replica)

    def held_up_by(self, start: Residency, overdue: Sequence[Residency], now: float) -> Residency | None:
        """Return a load that a caller waits for, and that needs the memory or port of `start`, one of the `overdue` loads."""
        resident = self._table.resident
        moving = [each for each in resident.values() if each.is_draining or each.stage in (Stage.LOADING, Stage.CLOSING)]
        soon_free = [each for each in moving if each not in overdue and not each.is_fixed]
        others = [each for each in overdue if not each.is_fixed] + self._victims(now)
        candidates = [each for each in dict.fromkeys([start, *others]) if each not in soon_free]
        for load in [] if start.is_fixed else self._table.waiting.values():
            if load.replica == start.replica or not any(lease.is_use for lease in load.leases):
                continue
            if start is self._table.port_holder(load.replica) or start in load.displaced_siblings:
                return load
            if start in self._budget.victims(needs_of(load, resident.get(load.replica)), soon_free, candidates, self._budget.share):
                return load
        return None

    def forced_out(self, wanted: Holding, head: Residency, now: float) -> list[Replica]:
        """Return the models that the worker's own limits would evict for the load `head`, whatever other workers hold."""
        closing = [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        named = self.named_victims(head, now)
        candidates = sorted(self._victims(now), key=lambda each: each.replica not in named)
        return [each.replica for each in self._budget.victims(wanted, closing, candidates, NOT_SHARED)]

    def give_way(self, share: RamShare, effects: list[CacheEffect], now: float) -> set[Replica]:
        """Evict the models whose RAM other workers need. Return those that must finish their requests first."""
        load = share.for_load
        cause = Cause("low_memory") if load is None else Cause("evicted", str(load.name))
        draining: set[Replica] = set()
        for victim in [each for each in self._victims(now) if each.replica.key in share.giving_way]:
            victim.wanted_since = min(victim.wanted_since, now)
            if load is not None and self.is_blocked(victim, now):
                continue
            if self._table.has_priorities:
                self._clear_queue(victim, 0 if load is None else load.priority, effects, now)
            if victim.is_in_use:
                self._table.set_draining(victim, is_draining=True)
                draining.add(victim.replica)
            else:
                effects.append(self._table.close(victim, is_eviction=True, cause=cause))
                victim.closing_since = now
        return draining

    def _has_turn_before(self, victim: Residency, head: Residency, now: float) -> bool:
        """Return whether a load must leave agents their turn, because its scheduler cannot have known of them.

        When a turn ends, all sidecars with waiting requests send them at once. Without this, only the last model would get a turn.
        """
        known_at = min(victim.ready_at, victim.load_started_at + UNKNOWN_FOR_S)  # a later request may be the agent's own user's
        if head.queued_at >= known_at or victim.is_draining or victim.stage is not Stage.READY:
            return False
        tasks = self._tasks_of(victim.replica, now)
        if tasks is None or tasks.priority < head.urgency:
            return False
        turn_ends_at = victim.ready_at + DEFAULT_TUNING.turn_loads * (tasks.reload_s + tasks.prefill_s)
        return now < turn_ends_at < head.must_start_at

    def likely_gpus(self, wanted: Holding, now: float, in_place_of: tuple[Replica, ...] = ()) -> tuple[int, ...]:
        """Return the GPUs that a load would probably get. A tenant's share may choose other victims."""
        closing = [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        candidates = sorted(self._victims(now), key=lambda each: (each.replica not in in_place_of, not each.is_draining))
        return self._budget.gpus_after(wanted, closing, candidates)

    def is_protected(self, residency: Residency, now: float) -> bool:
        """Return whether background work must leave the model in memory: other requests use it, did so lately, or it is kept."""
        return now < residency.recent_until or self._keeps(residency.replica) or residency.urgency != BACKGROUND

    def is_kept(self, residency: Residency, now: float) -> bool:
        """Return whether the model has a minimum replica count, or agents are expected back."""
        return self._keeps(residency.replica) or self._tasks_of(residency.replica, now) is not None

    def priority_of(self, residency: Residency, now: float) -> int:
        """Return the priority of the model's recent requests. For a kept model (`min_copies`), they count however long ago they were."""
        recent = residency.priority if now < residency.priority_until or self._keeps(residency.replica) else 0
        return max(residency.urgency, recent)

    def has_free_memory_for(self, head: Residency, now: float) -> bool:
        """Return whether a load for background requests fits after evicting only idle models that are not protected."""
        resident = self._table.resident.get(head.replica)
        evictable = [each for each in self._victims(now) if each is not resident and not (each.is_in_use or self.is_protected(each, now))]
        evictable += [each for each in self._table.resident.values() if each.stage is Stage.CLOSING and not each.is_stuck]
        holder = self._table.port_holder(head.replica)
        return (holder is None or holder in evictable) and self._budget.fits_after(needs_of(head, resident), evictable, Holding(0))

    def _less_urgent(self, candidates: list[Residency], wanted: Holding, urgency: int, now: float) -> list[Residency]:
        """Remove the models of more urgent requests from `candidates`, as far as the load fits beside them."""
        if urgency == BACKGROUND:
            return [each for each in candidates if not (each.is_in_use or self.is_protected(each, now))]
        kept = [each for each in self._table.resident.values() if each.is_fixed]
        for each in reversed(candidates):
            is_more_urgent = each.stage is Stage.READY and self.priority_of(each, now) > urgency
            if is_more_urgent and self._budget.fits_soon(wanted, [*kept, each]):
                kept.append(each)
        return [each for each in candidates if each not in kept]

    def _clear_queue(self, victim: Residency, urgency: int, effects: list[CacheEffect], now: float) -> None:
        """Keep a victim's queued requests from delaying a more urgent load. Background ones are rejected, and others wait for a reload."""
        queued = [lease for lease in victim.leases if not lease.is_running]
        if background := [lease for lease in queued if lease.priority == BACKGROUND]:
            victim.leases.difference_update(background)
            effects.append(RejectLeases(tuple(background), Preempted()))
        # A model that has just become ready first starts its requests, so that no load is wasted.
        if victim.ready_at < now and (postponed := [lease for lease in queued if 0 <= lease.priority < urgency]):
            move_leases(postponed, victim, self._table.queue_reload(victim))

    def _fair_victims(self, candidates: list[Residency], wanted: Holding, head: Residency, tenant: Tenant, now: float) -> list[Residency]:
        """Return the models in `candidates` that `tenant` may evict without taking other tenants' fair share of memory.

        `head` is the model waiting to load. Models that a scheduler explicitly asked to evict are always included.
        """
        if self.fair is None:
            return candidates
        named = head.in_place_of if any(lease.tenant is None for lease in head.leases) else ()
        unnamed = [each for each in candidates if each.replica not in named and each.replica != head.replica]
        evictable = self.fair.evictable(unnamed, self._table.resident, head.replica, wanted, tenant, now)
        return [each for each in candidates if each in evictable or each not in unnamed]

    def _preempt(self, victim: Residency, head: Residency, tenant: Tenant, now: float) -> None:
        """Evict the model `victim` sooner if its queued requests would unfairly delay a model load for another tenant.

        A model normally finishes its queued requests before eviction. Here they are postponed until the model is reloaded.
        """
        if self.fair is not None and (backlog := self.fair.preempted(victim, head, self._table.waiting.values(), tenant, now)):
            move_leases(backlog, victim, self._table.queue_reload(victim))

    def _victims(self, now: float) -> list[Residency]:
        """Return the models that may be evicted, in eviction order. One with only background requests counts as idle."""
        has_priorities = self._table.has_priorities

        def is_busy(residency: Residency) -> bool:
            return residency.urgency != BACKGROUND if has_priorities else residency.is_in_use

        named = {replica for load in self._table.waiting.values() for replica in load.in_place_of}

        def may_cancel(residency: Residency) -> bool:
            return residency.replica in named or not is_busy(residency)

        candidates = [
            residency
            for residency in self._table.resident.values()
            if residency.size_bytes > 0
            and not residency.is_fixed
            and (residency.stage in (Stage.READY, Stage.ASLEEP) or (residency.stage is Stage.LOADING and may_cancel(residency)))
        ]
        rank, keeps = self._order.rank, self._keeps
        held = {each for each in candidates if not each.is_draining and self._tasks_of(each.replica, now) is not None}
        is_drain_begun = bool(self._table.draining)  # an agent's next tool call must not undo that choice
        return sorted(
            candidates,
            key=lambda each: EvictionOrder(
                is_blocked=self.is_blocked(each, now),
                is_spared=is_drain_begun and each in held,
                is_busy=is_busy(each),
                is_open=not each.is_draining,
                is_asleep=each.stage is Stage.ASLEEP,
                is_kept=keeps(each.replica),
                has_tasks=each in held,
                is_recent=has_priorities and now < each.recent_until,
                is_in_use=each.is_in_use,
                rank=(self._sleepers.worth(each, now),) if each.stage is Stage.ASLEEP else rank(each, now),
            ),
        )
