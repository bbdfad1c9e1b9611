"""Decide which of the loads that wait for memory start, wake a sleeping model, are rejected or cause evictions.

Loads do not starve. If evicting idle models cannot free enough memory for the head of the queue, busy models drain: they finish their
current requests (at most queue capacity + slots) and accept no more. The load at position n (from 0) thus gets its memory within n + 1
rounds, each lasting at most one load plus those requests. New requests for a draining model join the end of the queue.
A load for a higher priority overtakes the head of the queue, whose priority then rises by 1 for every `aging_s`.
A load or a wake may pass those that wait for memory if it needs only other GPUs than they will get.
A load whose victim has an overdue request cannot begin anyway. Meanwhile the victim goes on serving, and other loads pass.

Once requests have tenants, `FairLoads` reorders the queue between tenants and limits what each load may evict.
If workers share their machine's RAM, the head of the queue also waits in their common line; see `ram_division.py`.
"""

import math

from roost.cluster.decision import Tenant
from roost.cluster.errors import ModelTooLarge, NoCapacity, Preempted, RoostError
from roost.cluster.memory.pools import Holding
from roost.cluster.names import BACKGROUND
from roost.cluster.replica import Replica
from roost.worker.core.cache.evictor import Evictor
from roost.worker.core.cache.residency import CacheEffect, Cause, Lease, Residency, Stage, StartLoad
from roost.worker.core.cache.shared_ram import SharedRam
from roost.worker.core.cache.sleep import larger, needs_of
from roost.worker.core.cache.table import ResidencyTable, move_leases, reject_leases
from roost.worker.core.fair.loads import FairLoads
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.sizer import ModelSizer

PINNED_RETRY_S = 5.0  # only an operator removes pins, so retrying sooner does not help


class LoadStarter:
    """Serves the queue of loads in `table`. Call `advance` after every change that may let a load start."""

    def __init__(self, table: ResidencyTable, evictor: Evictor, sizer: ModelSizer | None, aging_s: float) -> None:
        self._sizer = sizer
        self._aging_s = aging_s
        self._may_have_wanted = False
        self._overtaken: tuple[Residency | None, float] = None, 0.0  # the head of the queue, and when it was first overtaken
        self._unasked: Residency | None = None
        self.fair: FairLoads | None = None
        self.shared_ram: SharedRam | None = None
        self._table = table
        self._budget = table.budget
        self._evictor = evictor

    def advance(self, now: float) -> tuple[CacheEffect, ...]:
        """Start queued model loads in order while they fit in memory, then evict models for the first load that does not fit."""
        is_contended = self.shared_ram is not None and self.shared_ram.is_contended
        if not (self._table.waiting or self._table.draining or self._budget.is_exceeded or is_contended):
            self._forget_wanted()
            return ()
        self._may_have_wanted = True
        weightless = [
            waiting for waiting in self._table.waiting.values() if _is_weightless(waiting) and waiting.replica not in self._table.resident
        ]
        effects: list[CacheEffect] = [self._table.start_load(residency, (), now) for residency in weightless]  # these need no memory
        if self._table.waiting and self._unasked is not None and self.is_unasked(self._unasked):
            effects.append(self._table.close(self._unasked, is_eviction=False))  # it would also hold its GPUs' turn
        if self._table.has_priorities:
            self._drop_background_loads(effects)
        draining = self._serve_queue(effects, now)
        if self._budget.share.giving_way:
            draining |= self._evictor.give_way(self._budget.share, effects, now)
        for replica in [each for each in self._table.draining if each not in draining and each not in self._table.waiting]:
            self._table.set_draining(self._table.draining[replica], is_draining=False)
        return tuple(effects)

    def start_unasked(self, replica: Replica, wanted: Holding, now: float) -> tuple[CacheEffect, ...]:
        """Start or wake a model that nobody waits for, if the memory is free. Any later load cancels such a start."""
        table, resident = self._table, self._table.resident.get(replica)
        if table.waiting or (self.shared_ram is not None and self.shared_ram.is_contended):
            return ()
        if resident is not None and resident.stage is not Stage.ASLEEP:
            return ()
        table.queue_load(replica, wanted.size_bytes, (), wanted.footprint)
        load = table.waiting[replica]
        effects: list[CacheEffect] = []
        if self._size_in_free_memory(load, now) and self._budget.gpus_for(needs_of(load, resident)) is not None:
            self._advance(load, effects, now)
        if table.waiting.get(replica) is load:
            table.stop_waiting(load)
        self._unasked = load
        return tuple(effects)

    def _size_in_free_memory(self, load: Residency, now: float) -> bool:
        """Size a load as for a request. Return False if another model would have to shrink for it."""
        load.leases.add(Lease(load, is_use=False))
        choice = None if self._sizer is None else self._sizer.for_load(load, now, may_evict_idle=False)
        load.leases.clear()
        if choice is not None and choice.option.tokens:
            load.option, load.is_for_agents = choice.option, choice.is_for_agents
            load.size_bytes, load.footprint = choice.option.holding
        self._keep_off(load, ())
        return choice is None or not choice.shrunk

    def is_unasked(self, residency: Residency) -> bool:
        """Return whether this is a start from `start_unasked` that still nobody waits for. A wake is too short to cancel."""
        return residency is self._unasked and residency.stage is Stage.LOADING and residency.awake is None and not residency.is_in_use

    def _serve_queue(self, effects: list[CacheEffect], now: float) -> set[Replica]:
        """Start the loads that fit, up to one that must wait for memory. Return the models that drain."""
        while unblocked := {replica: each for replica, each in self._table.waiting.items() if not self._is_blocked(each, now)}:
            head, tenant = self._next_load(unblocked, now)
            self._line_up(head, now)
            self._size(head, tenant, effects, now)
            head.displaced_siblings = self._siblings_in_the_way(head, now)
            self._keep_off(head, ())
            self._line_up(head, now)  # with its new size
            if self._table.has_priorities and head.urgency == BACKGROUND and not self._evictor.has_free_memory_for(head, now):
                self._reject(head, Preempted(), effects)
                continue
            if not self._advance(head, effects, now):
                draining = self._free_memory_for(head, tenant, effects, now)
                if self._is_blocked(head, now):
                    continue
                return draining | self._pass(head, unblocked, effects, now)
            self._charge(head, tenant, now)
        self._line_up(None, now)
        return self._evictor.free_memory(Holding(0), None, None, effects, now) if self._budget.is_exceeded else set()

    def _pass(self, head: Residency, waiting: dict[Replica, Residency], effects: list[CacheEffect], now: float) -> set[Replica]:
        """Serve the loads behind `head` on the GPUs that it does not wait for. Return the models that drain for them."""
        draining: set[Replica] = set()
        if len(self._budget.pools) <= 2 or (self.shared_ram is not None and self.shared_ram.is_contended):
            return draining
        passed, taken = [head], self._cards_awaited_by(head, now)
        left = {replica: each for replica, each in waiting.items() if each is not head and self._table.waiting.get(replica) is each}
        while left and taken:
            load, tenant = self._next_load(left, now)
            del left[load.replica]
            self._keep_off(load, taken)
            if not self._may_pass(load, passed):
                continue
            self._size(load, tenant, effects, now)
            self._keep_off(load, taken)
            if not self._may_pass(load, passed):
                continue
            if self._advance(load, effects, now):
                self._charge(load, tenant, now)
            else:
                draining |= self._free_memory_for(load, tenant, effects, now)
                passed.append(load)
                taken += self._cards_awaited_by(load, now)
        return draining

    def _cards_awaited_by(self, load: Residency, now: float) -> tuple[int, ...]:
        resident = self._table.resident.get(load.replica)
        wanted = needs_of(load, resident)
        likely = self._evictor.likely_gpus(wanted, now, self._evictor.named_victims(load, now))
        return likely + (() if resident is None else resident.cards)

    def _may_pass(self, load: Residency, passed: list[Residency]) -> bool:
        if load.footprint is None or not load.footprint.gpus or load.urgency == BACKGROUND:
            return False
        own = self._table.resident.get(load.replica)
        if own is not None and (own.stage is not Stage.ASLEEP or not set(own.cards).isdisjoint(load.footprint.avoided)):
            return False
        if load.is_restart and self._table.siblings(load.replica):  # it may have to displace them
            return False
        fixed = [each for each in self._table.resident.values() if each.is_fixed]
        needs = [needs_of(each, self._table.resident.get(each.replica)) for each in (*passed, load)]
        return self._budget.lacks_only_gpus(needs) and self._budget.fits_beside(load.holding, fixed)

    def _siblings_in_the_way(self, load: Residency, now: float) -> tuple[Residency, ...]:
        """Return the replicas that a restart leaves no room for, as after a change of the entry or for a longer context."""
        siblings = self._table.siblings(load.replica) if load.is_restart else []
        if not siblings:
            return ()
        if self._sizer is not None and not self._sizer.can_replicate(load.model):
            return tuple([each for each in siblings if not each.is_fixed])
        is_background = load.urgency == BACKGROUND
        kept = [
            each for each in self._table.resident.values() if each.is_fixed or (is_background and self._evictor.is_protected(each, now))
        ]
        anywhere = None if load.footprint is None else load.footprint._replace(avoided=())
        return self._table.siblings_to_displace(load.replica, Holding(load.size_bytes, anywhere), kept)

    def _keep_off(self, load: Residency, cards: tuple[int, ...]) -> None:
        """Let a load use any GPUs but these, and those of its model's other replicas."""
        if load.footprint is not None:
            load.footprint = load.footprint._replace(avoided=(*self._table.sibling_cards(load.replica, load.displaced_siblings), *cards))

    def _charge(self, load: Residency, tenant: Tenant | None, now: float) -> None:
        started = self._table.resident.get(load.replica)
        if self.fair is not None and tenant is not None and started is not None and started.stage is Stage.LOADING:
            self.fair.charge(started, tenant, now)

    def _is_blocked(self, waiting: Residency, now: float) -> bool:
        if not waiting.blocked_by:
            return False
        waiting.blocked_by = tuple([each for each in waiting.blocked_by if self._evictor.is_blocked(each, now)])
        return bool(waiting.blocked_by) and now < waiting.blocked_until

    def _forget_wanted(self) -> None:
        if self._may_have_wanted:
            self._may_have_wanted = False
            for each in self._table.resident.values():
                each.wanted_since = math.inf

    def _line_up(self, head: Residency | None, now: float) -> None:
        if self.shared_ram is not None:
            self.shared_ram.line_up(head, now)

    def _free_memory_for(self, head: Residency, tenant: Tenant | None, effects: list[CacheEffect], now: float) -> set[Replica]:
        """Evict for a load, unless it must first wait for another worker's. Return the models that drain for it."""
        share = self._budget.share
        if not share.may_evict or head.replica.key in share.giving_way:
            return set()
        head.displaced = tuple(dict.fromkeys((*head.displaced, *share.displaced)))
        return self._evictor.free_memory(needs_of(head, self._table.resident.get(head.replica)), head, tenant, effects, now)

    def check_fit(self, replica: Replica, wanted: Holding, leaving: tuple[Residency, ...] = ()) -> None:
        """Raise ModelTooLarge or NoCapacity if no eviction could free the memory `wanted` and the port. The siblings `leaving` will go."""
        if (error := self._budget.too_large(replica.model, wanted)) is not None:
            raise error
        if (holder := self._table.port_holder(replica)) is not None and holder.is_fixed:
            why = "is pinned" if holder.is_pinned else "could not be unloaded"
            raise NoCapacity(f"{replica.model} needs port {holder.port} (options.port) of {holder.model}, which {why}", PINNED_RETRY_S)
        fixed = [each for each in self._table.resident.values() if each.is_fixed]
        if siblings := [each for each in self._table.siblings(replica) if each not in leaving]:
            apart = wanted.avoiding(self._table.sibling_cards(replica, leaving))
            are_on_gpus = all(each.cards for each in siblings) and wanted.footprint is not None and wanted.footprint.gpus > 0
            if not (are_on_gpus and self._budget.fits_beside(apart, fixed)):
                raise no_gpu_for_replica(replica)
        elif not self._budget.fits_beside(wanted, fixed):
            others_bytes = 0 if self.shared_ram is None else self.shared_ram.place.total_bytes - self._budget.share.most_bytes
            pinned = f"{self._table.pinned_bytes + others_bytes} bytes of the memory budget of {self._budget.budget_bytes} bytes are pinned"
            why = f"{replica.model} takes {wanted.size_bytes} bytes and {pinned}"
            if stuck := ", ".join(each.model for each in self._table.resident.values() if each.is_stuck):
                why += f", or held by {stuck}, whose unload failed"
            if self.shared_ram is not None and (others := self.shared_ram.describe_fixed()):
                why += f". Other workers share that memory: {'; '.join(others)}"
            raise NoCapacity(why, PINNED_RETRY_S)

    def _size(self, head: Residency, tenant: Tenant | None, effects: list[CacheEffect], now: float) -> None:
        """Give the next load the KV cache and device that the sizer chooses, and restart the models that shrink for it."""
        resident = self._table.resident.get(head.replica)
        if self._sizer is None or (resident is not None and resident.stage is Stage.READY) or self._has_evicted_for_size(head):
            return
        choice = self._sizer.for_load(head, now)
        if choice is not None and choice.idle_victims:
            wanted = choice.option.holding.avoiding(self._table.sibling_cards(head.replica))
            if not self._evictor.may_replace(choice.idle_victims, wanted, head, tenant, now):
                choice = self._sizer.for_load(head, now, may_evict_idle=False)
        if choice is None:
            return
        head.option = choice.option if choice.option.tokens else None
        head.is_for_agents = choice.is_for_agents
        head.idle_victims = tuple(choice.idle_victims)
        if head.option is not None and not head.is_retry:  # a retry has reserved whole GPUs
            head.size_bytes, head.footprint = head.option.holding
        priority = min(0, head.urgency)
        cause = Cause("restarted", f"to give its spare memory to {head.model}")
        for surplus in choice.shrunk:
            head.is_frugal = True
            need = CacheNeed(required=surplus.smaller.tokens)
            effects += self._table.restart_idle(self._table.resident[surplus.replica], cause, need, is_frugal=True, priority=priority)

    def _has_evicted_for_size(self, load: Residency) -> bool:
        """Return whether idle models have left for a load's chosen cache. A new choice would leave them space to return, in vain."""
        if not load.idle_victims or load.option is None or any(lease.need.required > load.option.tokens for lease in load.leases):
            return False
        return any(
            each.is_evicted or each.stage is Stage.ASLEEP for each in self._table.resident.values() if each.replica in load.idle_victims
        )

    def _next_load(self, waiting: dict[Replica, Residency], now: float) -> tuple[Residency, Tenant | None]:
        """Return the queued model load to start next, and the tenant to charge for its load time (None without tenants)."""
        head, tenant = (
            (next(iter(waiting.values())), None) if self.fair is None else self.fair.next_load(waiting, self._table.resident, now)
        )
        if not self._table.has_priorities or (urgent := max(waiting.values(), key=lambda each: each.urgency)).urgency <= head.urgency:
            return head, tenant
        if self._overtaken[0] is not head:
            self._overtaken = head, now
        if urgent.urgency <= head.urgency + (now - self._overtaken[1]) / self._aging_s:
            return head, tenant
        return urgent, min([lease.tenant for lease in urgent.leases if lease.tenant and lease.priority == urgent.urgency], default=None)

    def _drop_background_loads(self, effects: list[CacheEffect]) -> None:
        """Reject the waiting loads that only background requests need, if any other load waits for memory."""
        background = [each for each in self._table.waiting.values() if each.urgency == BACKGROUND]
        if len(background) < len(self._table.waiting):
            for each in background:
                self._reject(each, Preempted(), effects)

    def _reject(self, waiting: Residency, error: RoostError, effects: list[CacheEffect]) -> None:
        self._table.stop_waiting(waiting)
        waiting.stage = Stage.GONE
        effects.append(reject_leases(waiting, error))

    def _advance(self, head: Residency, effects: list[CacheEffect], now: float) -> bool:
        """Try to start the next queued model load, `head`. Return False if it must keep waiting for memory.

        A model that can never fit is rejected. If the model is still in memory, its requests use it without a new load.
        """
        resident = self._table.resident.get(head.replica)
        must_go = self._budget.is_exceeded or self._must_give_way(head, resident, now)
        if resident is not None and resident.stage is Stage.READY and (resident.is_fixed or not must_go):
            self._table.stop_waiting(head)
            self._table.set_draining(resident, is_draining=False)
            move_leases(list(head.leases), head, resident)
            head.stage = Stage.GONE
            return True
        try:
            self.check_fit(head.replica, head.holding, head.displaced_siblings)
            if resident is not None and resident.is_stuck:
                raise NoCapacity(f"{head.model} cannot be loaded again until its failed unload has ended", PINNED_RETRY_S)  # noqa: TRY301
        except (NoCapacity, ModelTooLarge) as error:
            self._reject(head, error, effects)
            return True
        if resident is not None:
            return resident.stage is Stage.ASLEEP and self._wake(resident, head, effects, now)
        if head.displaced_siblings or self._table.port_holder(head.replica) is not None or self._budget.gpus_for(head.holding) is None:
            return False
        cards = self._budget.gpus_for(head.holding, None if self._sizer is None else self._sizer.card_preference(head.replica)) or ()
        effects.append(self._table.start_load(head, cards, now))
        return True

    def _must_give_way(self, head: Residency, resident: Residency | None, now: float) -> bool:
        """Return whether the model must leave its RAM to another worker's load that is ahead of `head`, or has outgrown the RAM."""
        share = self._budget.share
        if share.for_load is not None and resident is not None and self._evictor.is_blocked(resident, now):
            return False
        return head.replica.key in share.giving_way and (share.for_load is None or not share.may_evict)

    def _wake(self, sleeper: Residency, head: Residency, effects: list[CacheEffect], now: float) -> bool:
        """Wake a sleeping model instead of loading it again. Return False if it does not fit yet.

        If pinned models leave too little memory on its GPUs, unload the sleeping model so that it can load on other GPUs.
        """
        needs = needs_of(head, sleeper)
        if not self._budget.fits_beside(needs, [each for each in self._table.resident.values() if each.is_fixed or each is sleeper]):
            effects.append(self._table.close(sleeper, is_eviction=False, cause=Cause("restarted", "to load it on other GPUs")))
            return False
        if sleeper.awake is None or (cards := self._budget.gpus_for(needs)) is None:
            return False
        if sleeper.other_gpus is not None and self._budget.gpus_for(needs.on(sleeper.cards)) is None:
            sleeper.awake = sleeper.awake.on(cards)
            self._budget.change(sleeper, sleeper.holding.on(cards))
        self._table.stop_waiting(head)
        move_leases(list(head.leases), head, sleeper)
        self._budget.change(sleeper, larger(sleeper.holding, sleeper.awake))
        head.stage, sleeper.stage, sleeper.load_started_at, sleeper.last_use = Stage.GONE, Stage.LOADING, now, head.last_use
        effects.append(StartLoad(sleeper))
        return True


def no_gpu_for_replica(replica: Replica) -> NoCapacity:
    """Return the error for a further replica that has no GPUs of its own."""
    return NoCapacity(f"no GPU is left for another replica of {replica.model}: each has one, or is too small, or pinned", PINNED_RETRY_S)


def _is_weightless(residency: Residency) -> bool:
    return residency.size_bytes == 0 and residency.footprint is None
