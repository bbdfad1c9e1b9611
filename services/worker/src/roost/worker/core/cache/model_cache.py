"""Track which models are in memory, which wait for memory and which to evict. Methods do no IO; they return actions for the caller.

A residency is a replica's cache entry, from load to unload. A lease is a request's reference to that entry, which prevents eviction. Each
replica has at most one residency with memory, and at most one in the FIFO queue of loads that wait for memory. Here, a "model" is one
replica. Invariants:

- No two replicas of a model share a GPU.
- Residencies with memory never exceed the budget.
- Only unpinned residencies without leases are evicted.
- Each model has at most one running or waiting load; other requests join it.
- `Sleepers` decides whether an evicted model sleeps, is parked or stops. Any load may evict a sleeping model.
- Models whose servers have the same fixed port never hold memory together: a load evicts the port's holder.
- A load for background requests evicts only idle models that nothing else has used lately, and is dropped for any other load.
- Every lease is either released by its holder or rejected.

`ResidencyTable` holds the entries, `LoadStarter` decides which loads start, `ModelSizer` how large they are, and `Evictor` frees memory.
"""

import math
from collections.abc import Callable, Iterator

from roost.cluster.decision import Tenant
from roost.cluster.errors import ModelInUse, NoCapacity, RoostError
from roost.cluster.memory.pools import Footprint, Holding, MemoryPool
from roost.cluster.names import BACKGROUND
from roost.cluster.replica import Replica
from roost.cluster.values import value
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.budget import MemoryBudget, RemedyOf
from roost.worker.core.cache.evictor import Evictor, TasksOf
from roost.worker.core.cache.load_starter import LoadStarter
from roost.worker.core.cache.residency import CacheEffect, Cause, Lease, Residency, Stage
from roost.worker.core.cache.shared_ram import RamPlace, SharedRam
from roost.worker.core.cache.sleep import on_gpus_of, with_more_ram
from roost.worker.core.cache.sleepers import BusySeconds, Sleepers
from roost.worker.core.cache.table import ResidencyTable, move_leases, reject_leases
from roost.worker.core.cache.victims import LeastRecentlyUsed, VictimOrder
from roost.worker.core.fair.loads import FairLoads
from roost.worker.core.memory.options import NO_NEED, CacheNeed
from roost.worker.core.memory.sizer import ModelSizer, SizedModels

MAX_WAITING_LOADS = 256  # distinct models waiting for memory; beyond this, requests should go to another worker
PROTECT_S = 60.0  # a pause between the turns of a chat
PROTECT_LOADS = 5.0  # a model that is slow to load is kept through a longer pause
# Cached because enum member lookup is slow and every request uses these.
_HIT, _JOIN, _COLD_START = CacheResult.HIT, CacheResult.JOIN, CacheResult.COLD_START
_WAITING = Stage.WAITING


@value
class Acquired:
    """The result of requesting a model from the worker's model cache.

    - `lease`: a reference that protects the model from eviction.
    - `result`: whether the request was a cache hit.
    - `effects`: actions that the caller must perform, such as starting a model load.
    """

    lease: Lease
    result: CacheResult
    effects: tuple[CacheEffect, ...]


class ModelCache:
    """Decides which models a worker keeps in memory within a byte budget. Concurrent requests for a model share one load.

    `victims` sets the eviction order. Models for which `keeps` returns true are evicted last. `port_of` returns a model's fixed
    port, or 0. A model counts as used lately for `protect_s` after a request, or for PROTECT_LOADS of its loads.
    A request is overdue after its model's `overdue_after_s`. Without `models`, every model has one fixed size.
    Times are monotonic seconds.
    """

    def __init__(  # noqa: PLR0913
        self,
        budget_bytes: int,
        *,
        max_waiting_loads: int = MAX_WAITING_LOADS,
        victims: VictimOrder | None = None,
        keeps: Callable[[Replica], bool] = lambda _: False,
        pools: tuple[MemoryPool, ...] = (),
        max_sleepers: int = 0,
        saved_s: Callable[[Residency], float] = lambda _: 1.0,
        busy_s: BusySeconds = lambda *_, **__: math.inf,
        port_of: Callable[[Replica], int] = lambda _: 0,
        aging_s: float = 10.0,
        protect_s: float = PROTECT_S,
        models: SizedModels | None = None,
        tasks_of: TasksOf = lambda _replica, _now: None,
        remedy_of: RemedyOf | None = None,
        overdue_after_s: Callable[[Replica], float] = lambda _: math.inf,
    ) -> None:
        self._protect_s = protect_s
        self.budget = MemoryBudget(budget_bytes, pools, remedy_of)
        self.fair: FairLoads | None = None  # set by `share_fairly`
        self.shared_ram: SharedRam | None = None  # set by `share_ram`
        self._aging_s = aging_s
        self._max_waiting_loads = max_waiting_loads
        self._order: VictimOrder = victims or LeastRecentlyUsed()
        self._is_lru = isinstance(self._order, LeastRecentlyUsed)  # it needs only `last_use`, and no record of requests
        self._keeps = keeps
        self._table = ResidencyTable(self.budget, port_of)
        self.sleepers = Sleepers(self._table, max_sleepers, saved_s, busy_s)
        self._evictor = Evictor(self._table, self._order, keeps, self.sleepers, tasks_of, overdue_after_s)
        self.sizer = None if models is None else ModelSizer(self._table, models, self._evictor.is_protected, may_sleep=max_sleepers > 0)
        self._starter = LoadStarter(self._table, self._evictor, self.sizer, aging_s)
        self._last_use = 0

    def share_fairly(self, fair: FairLoads) -> None:
        """Order loads and limit evictions by tenant from now on. Call this before the first request that has a tenant."""
        self.fair = self._starter.fair = self._evictor.fair = fair

    def share_ram(self, place: RamPlace) -> SharedRam:
        """Keep to a share of the machine's RAM from now on. The caller exchanges claims with the other workers through the result."""
        shared = self.shared_ram = self._starter.shared_ram = SharedRam(place, self._table, self._evictor, self._aging_s)
        return shared

    # --- reading --------------------------------------------------------------------------------

    @property
    def budget_bytes(self) -> int:
        return self.budget.budget_bytes

    @property
    def used_bytes(self) -> int:
        return self.budget.used_bytes

    @property
    def resident(self) -> Iterator[Residency]:
        """The cache entries of the models that hold memory, including those still loading, asleep or being unloaded."""
        return iter(self._table.resident.values())

    @property
    def waiting(self) -> Iterator[Residency]:
        """The cache entries of the models that wait for memory, in arrival order."""
        return iter(self._table.waiting.values())

    @property
    def has_waiting(self) -> bool:
        """Whether any load is waiting for memory."""
        return bool(self._table.waiting)

    def get(self, replica: Replica) -> Residency | None:
        """Return the model's cache entry if the model holds memory, else None."""
        return self._table.resident.get(replica)

    @property
    def has_replicas(self) -> bool:
        """Whether any model has ever had a second replica."""
        return self._table.has_replicas

    def replicas_of(self, model: str) -> list[Replica]:
        """Return the model's replicas that hold memory or wait for it, by number."""
        return self._table.replicas_of(model)

    def replicas(self, model: str) -> list[Residency]:
        """Return the entries of the model's replicas that hold memory, by number."""
        resident = self._table.resident
        return [resident[replica] for replica in self._table.replicas_of(model) if replica in resident]

    def serving(self, model: str) -> list[Residency]:
        """Return the model's replicas on which a new request would wait for nothing but a slot."""
        return [each for each in self.replicas(model) if each.is_serving]

    def has_serving_sibling(self, residency: Residency) -> bool:
        """Return whether another replica could take this one's requests."""
        return self.has_replicas and any(each.replica != residency.replica for each in self.serving(residency.model))

    def find_any(self, model: str) -> CacheResult:
        """Return the best result of `find` among the model's replicas."""
        if not self._table.has_replicas:
            return self.find(Replica(model))
        found = [self.find(replica) for replica in self._table.replicas_of(model)]
        return next((result for result in (_HIT, _JOIN) if result in found), _COLD_START)

    @property
    def has_changes(self) -> bool:
        """Whether `take_changed` would return any model."""
        return bool(self._table.changed)

    def take_changed(self) -> list[Replica]:
        """Return the models whose cache state has changed since the last call. Requests that start or end do not count as changes."""
        if not self._table.changed:
            return []
        changed = list(self._table.changed.keys())
        self._table.changed.clear()
        return changed

    @property
    def pinned_bytes(self) -> int:
        return self._table.pinned_bytes

    def find(self, replica: Replica) -> CacheResult:
        """Return whether the model is loaded (a cache hit), already being loaded, or in need of a cold start. Changes nothing."""
        resident = self._table.resident.get(replica)
        if resident is not None and resident.takes_new_requests:
            return _HIT
        is_loading = replica in self._table.waiting or (resident is not None and resident.stage is Stage.LOADING)
        return _JOIN if is_loading else _COLD_START

    def fits(self, replica: Replica, size_bytes: int, in_place_of: tuple[Replica, ...], footprint: Footprint | None = None) -> bool:
        """Return whether the model would fit in memory if the models named in `in_place_of` were evicted.

        Assume that all evictions in progress and all queued model loads have completed.
        """
        if self.find(replica) is not _COLD_START:
            return True
        staying = [
            each
            for each in self.resident
            if (each.is_stuck or not (each.stage in (Stage.CLOSING, Stage.ASLEEP) or each.is_draining))
            and (each.replica not in in_place_of or each.is_fixed)
        ]
        if (port := self._table.port_of(replica)) and any(
            (each.port or self._table.port_of(each.replica)) == port for each in (*staying, *self.waiting)
        ):
            return False
        return self.budget.fits_now(Holding(size_bytes, footprint).avoiding(self._table.sibling_cards(replica)), staying, self.waiting)

    def is_displaced(self, replica: Replica) -> bool:
        """Return whether a model that is here was told to take this replica's place, and the replica is leaving or has left."""
        resident = self._table.resident.get(replica)
        if resident is not None and not resident.is_draining and resident.stage in (Stage.LOADING, Stage.READY):
            return False
        return any(replica in each.in_place_of for each in (*self.resident, *self.waiting))

    def fits_beside_others(self, replica: Replica, wanted: Holding) -> bool:
        """Return whether the model would fit if it restarted, and no other model were evicted."""
        staying = [each for each in self.resident if each.replica != replica and (each.is_stuck or each.stage is not Stage.CLOSING)]
        waiting = [each for each in self.waiting if each.replica != replica]
        return self.budget.fits_now(wanted.avoiding(self._table.sibling_cards(replica)), staying, waiting)

    def fits_beside_pinned(self, replica: Replica, wanted: Holding) -> bool:
        """Return whether the model would fit if every other model that can be evicted had gone."""
        wanted = wanted.avoiding(self._table.sibling_cards(replica))
        return self.budget.fits_beside(wanted, [each for each in self.resident if each.is_fixed and each.replica != replica])

    def can_restart_as(self, replica: Replica, wanted: Holding, *, is_single: bool) -> bool:
        """Like `fits_beside_pinned`, for a replica that may displace its unpinned siblings. With `is_single`, all must leave."""
        siblings = self._table.siblings(replica)
        leaving = [each for each in siblings if not each.is_fixed]
        if is_single and leaving != siblings:
            return False
        wanted = wanted.avoiding(self._table.sibling_cards(replica, leaving))
        return self.budget.fits_beside(wanted, [each for each in self.resident if each.is_fixed and each.replica != replica])

    def is_protected(self, residency: Residency, now: float) -> bool:
        """Return whether background work must leave the model in memory."""
        return self._evictor.is_protected(residency, now)

    def held_up_by(self, start: Residency, overdue: list[Residency], now: float) -> Residency | None:
        """Return a load that a caller waits for, and that needs the memory or port of `start`, one of the `overdue` loads."""
        return self._evictor.held_up_by(start, overdue, now)

    def eviction_ranks(self, now: float) -> dict[Replica, int]:
        """Return each replica's place in the eviction policy's order, from 1. Return nothing for LRU, where `last_use` says that."""
        if self._is_lru:
            return {}
        ranked = sorted([each for each in self.resident if each.size_bytes], key=lambda each: self._order.rank(each, now))
        return {each.replica: place for place, each in enumerate(ranked, 1)}

    def likely_gpus(self, wanted: Holding, now: float) -> tuple[int, ...]:
        """Return the indexes of the GPUs that a load would probably get."""
        return self._evictor.likely_gpus(wanted, now)

    # --- leases ---

    def acquire(  # noqa: PLR0913
        self,
        replica: Replica,
        size_bytes: int,
        now: float,
        in_place_of: tuple[Replica, ...] = (),
        footprint: Footprint | None = None,
        *,
        tenant: Tenant | None = None,
        priority: int = 0,
        need: CacheNeed = NO_NEED,
        evicts_no_other: bool = False,
    ) -> Acquired:
        """Take a reference to a model for one request, and queue the model's load if needed. Raises ModelTooLarge, NoCapacity.

        A load that needs memory evicts the models named in `in_place_of` first, in that order. `priority` is 0-9, or BACKGROUND.
        """
        result = self.find(replica)
        if result is _COLD_START:
            if self.sizer is not None and (options := self.sizer.options_of(replica)) is not None:
                size_bytes, footprint = self.sizer.least(replica, options, now).holding
            self.check_capacity(replica, Holding(size_bytes, footprint), tenant)
            self._table.queue_load(replica, size_bytes, in_place_of, footprint)
            self._table.waiting[replica].queued_at = now
        residency = self._table.waiting.get(replica) or self._table.resident[replica]
        lease = Lease(residency, False, tenant, priority != BACKGROUND, priority, need, evicts_no_other)
        residency.leases.add(lease)
        if priority:
            self._table.has_priorities = True
        if lease.is_use:
            if not self._is_lru:
                self._order.used(replica.model, size_bytes, now)
            residency.last_use = self._next_use(now)
        may_reorder = result is _JOIN and self._table.has_priorities
        return Acquired(lease, result, self._starter.advance(now) if result is _COLD_START or may_reorder else ())

    def _next_use(self, now: float) -> int:
        """Return the time in microseconds, but never the same twice. Unlike a count, it compares across one machine's workers."""
        self._last_use = max(self._last_use + 1, int(now * 1e6))
        return self._last_use

    def take_over(self, fetched: Residency, holding: Holding, now: float) -> tuple[CacheEffect, ...]:
        """Queue a newly downloaded model for loading, if any request still waits for it. `holding` is the memory that the model needs."""
        self._table.changed[fetched.replica] = None
        if fetched.leases:
            fresh = self._table.queue_reload(fetched)
            fresh.size_bytes, fresh.footprint, fresh.last_use = holding.size_bytes, holding.footprint, self._next_use(now)
            self._order.used(fresh.model, fresh.size_bytes, now)
            move_leases(list(fetched.leases), fetched, fresh)
            self._table.has_priorities |= any(lease.priority for lease in fresh.leases)
        return self._starter.advance(now)

    def start(self, lease: Lease) -> None:
        """Count a request as running on its model. The model must be ready and below its concurrency limit."""
        lease.is_running = True
        lease.residency.running += 1

    def pause(self, lease: Lease) -> None:
        """Record that a running request has gone back to the queue. Its model remains protected from eviction."""
        lease.is_running = False
        lease.residency.running -= 1

    def release(self, lease: Lease, now: float) -> tuple[CacheEffect, ...]:
        """Drop a request's reference (`lease`) to its model, which may make the model evictable. Do nothing if it was already dropped."""
        residency = lease.residency
        if lease not in residency.leases:
            return ()
        residency.leases.discard(lease)
        if lease.is_running:
            residency.running -= 1
            lease.is_running = False
        if lease.is_use:
            residency.last_use = self._next_use(now)
            residency.recent_until = now + max(self._protect_s, PROTECT_LOADS * (residency.ready_at - residency.load_started_at))
            if lease.priority >= residency.priority or now > residency.priority_until:
                residency.priority, residency.priority_until = lease.priority, residency.recent_until
        residency.idle_since = now
        if self.fair is not None and lease.tenant is not None:
            self.fair.used(residency, lease.tenant, now)
        if residency.stage is _WAITING and not residency.is_in_use:
            self._table.stop_waiting(residency)
            residency.stage = Stage.GONE
        return self._starter.advance(now)

    def advance_loads(self, now: float) -> tuple[CacheEffect, ...]:
        """Start the loads that only had to wait for time to pass."""
        return self._starter.advance(now)

    def pin(self, lease: Lease, now: float) -> tuple[CacheEffect, ...]:
        """Protect a model from eviction until it is unpinned or unloaded. `lease` is the caller's reference to the model."""
        lease.residency.is_pinned = True
        self._table.changed[lease.residency.replica] = None
        return self._starter.advance(now)

    def unpin(self, replica: Replica, now: float) -> tuple[CacheEffect, ...] | None:
        """Make a pinned model evictable. Return None if it was not pinned."""
        resident = self._table.resident.get(replica)
        if resident is None or not resident.is_pinned:
            return None
        resident.is_pinned = False
        self._table.changed[replica] = None
        return self._starter.advance(now)

    def start_unasked(self, replica: Replica, wanted: Holding, now: float) -> tuple[CacheEffect, ...]:
        """Start or wake a model in free memory, without a lease. Any later load cancels such a start."""
        return self._starter.start_unasked(replica, wanted, now)

    def is_unasked(self, residency: Residency) -> bool:
        """Return whether a load would cancel this start."""
        return self._starter.is_unasked(residency)

    def set_aside(self, replica: Replica, now: float, cause: Cause | None = None) -> tuple[CacheEffect, ...]:
        """Like `unload`, but a server sleeps if an eviction would let it, and a sleeper stays."""
        resident = self._table.resident.get(replica)
        if resident is None or resident.asleep is None or resident.is_in_use or replica in self._table.waiting:
            return self.unload(replica, now, cause)
        if resident.stage in (Stage.ASLEEP, Stage.CLOSING):
            return ()
        return (*self._evictor.set_aside(resident, cause, now), *self._starter.advance(now))

    def stop_load(self, replica: Replica, now: float) -> tuple[CacheEffect, ...]:
        """Cancel the model's load if no request or load command is waiting for it."""
        resident = self._table.resident.get(replica)
        if resident is None or resident.stage is not Stage.LOADING or resident.is_in_use:
            return ()
        return (self._table.close(resident, is_eviction=False), *self._starter.advance(now))

    def unload(self, replica: Replica, now: float, cause: Cause | None = None) -> tuple[CacheEffect, ...]:
        """Unload an idle model, even if pinned. Raises ModelInUse."""
        holders = [
            residency for residency in (self._table.resident.get(replica), self._table.waiting.get(replica)) if residency is not None
        ]
        in_use = sum(len(residency.leases) for residency in holders)
        if in_use:
            raise ModelInUse(replica.model, in_use)
        resident = self._table.resident.get(replica)
        if resident is None:
            return ()
        if resident.stage is Stage.CLOSING:
            resident.asleep = None  # if it is going to sleep, it is closed afterwards
            return ()
        return (self._table.close(resident, is_eviction=False, cause=cause), *self._starter.advance(now))

    # --- results of effects ---

    def loaded(self, residency: Residency, max_parallel: int, now: float) -> tuple[CacheEffect, ...]:
        """Mark a model as ready for `max_parallel` concurrent requests. Do nothing if its load was cancelled meanwhile."""
        if residency.stage is not Stage.LOADING:
            return ()
        if residency.awake is not None:
            self.budget.change(residency, residency.awake)
            residency.asleep = residency.asleep and (residency.unparked or residency.asleep)
            residency.awake = residency.unparked = residency.other_gpus = None
            residency.wakes += 1
        residency.stage = Stage.READY
        residency.max_parallel = max_parallel
        residency.ready_at = residency.idle_since = now
        self._table.changed[residency.replica] = None
        return self._starter.advance(now)

    def idle(self) -> Iterator[Residency]:
        """Yield the ready models that are neither in use nor pinned."""
        return (each for each in self.resident if each.stage is Stage.READY and not each.is_in_use and not each.is_fixed)

    def idle_of(self, replicas: tuple[Replica, ...]) -> tuple[Replica, ...]:
        """Filter `replicas` to the idle models, preserving order."""
        idle = {each.replica for each in self.idle()}
        return tuple([replica for replica in replicas if replica in idle])

    def evictable_of(self, replicas: tuple[Replica, ...]) -> tuple[Replica, ...]:
        """Filter `replicas` to the models that are safe to evict: those that are idle and have no configured minimum replica count."""
        return tuple([replica for replica in self.idle_of(replicas) if not self._keeps(replica)])

    def load_failed(self, residency: Residency, error: RoostError, now: float) -> tuple[CacheEffect, ...]:
        """Free a failed load's memory and reject everything that waits for the model with `error`."""
        rejection = reject_leases(residency, error)
        self._table.drop(residency)
        return (rejection, *self._starter.advance(now)) if rejection.leases else self._starter.advance(now)

    def lost(self, residency: Residency, now: float, cause: Cause | None = None) -> tuple[CacheEffect, ...]:
        """Unload a model that has crashed or hung. The model's queued requests wait for it to load again."""
        if residency.stage not in (Stage.READY, Stage.ASLEEP):
            return ()
        close = self._table.close(residency, is_eviction=False, cause=cause)
        stranded = [lease for lease in residency.leases if not lease.is_running]
        if stranded:
            move_leases(stranded, residency, self._table.queue_reload(residency))
        return (close, *self._starter.advance(now))

    def restart(self, residency: Residency, now: float, cause: Cause) -> tuple[CacheEffect, ...]:
        """Stop a ready model that has no running request, and load it again for those that wait."""
        return (self._table.restart(residency, cause), *self._starter.advance(now))

    def restart_idle(self, residency: Residency, now: float, cause: Cause, need: CacheNeed, *, is_frugal: bool) -> tuple[CacheEffect, ...]:
        """Stop an idle model, and load it again for `need`. With `is_frugal`, it gets no more than that."""
        return (*self._table.restart_idle(residency, cause, need, is_frugal=is_frugal), *self._starter.advance(now))

    def closed(self, residency: Residency, now: float) -> tuple[CacheEffect, ...]:
        """Record that a model has finished unloading: free its memory, and start the waiting loads that now fit."""
        self._table.drop(residency)
        return self._starter.advance(now)

    def slept(self, residency: Residency, holding: Holding, now: float) -> tuple[CacheEffect, ...]:
        """Record that an evicted model has gone to sleep, or has been parked. `holding` is the memory that it still uses."""
        if residency.asleep is None:  # it was unloaded meanwhile
            return (self._table.close(residency, is_eviction=False, cause=residency.unload_cause),)
        return (*self.sleepers.slept(residency, holding), *self._starter.advance(now))

    def measured(self, residency: Residency, host_bytes: int, gpu_bytes: int, now: float) -> tuple[CacheEffect, ...]:
        """Correct what a sleeper takes, or lower the RAM that a woken server keeps. `gpu_bytes` is for each GPU. 0 means unknown."""
        self._table.changed[residency.replica] = None
        held = residency.footprint
        if residency.stage is Stage.ASLEEP and held is not None:
            gpu_bytes = 0 if residency.is_parked else gpu_bytes or held.gpu_bytes
            footprint = held._replace(gpu_bytes=gpu_bytes, host_bytes=host_bytes or held.host_bytes)
            residency.asleep = on_gpus_of(residency.holding, Holding(held.gpus * gpu_bytes + footprint.host_bytes, footprint))
            self.budget.change(residency, residency.asleep)
        elif residency.stage is Stage.READY and 0 < host_bytes < residency.holding.host_bytes:
            freed_bytes = min(residency.kept_ram_bytes, residency.holding.host_bytes - host_bytes)
            residency.kept_ram_bytes -= freed_bytes
            self.budget.change(residency, with_more_ram(residency.holding, -freed_bytes))
        return self._starter.advance(now)

    def close_failed(self, residency: Residency, now: float, *, is_usable: bool) -> tuple[CacheEffect, ...]:
        """Record that a model failed to unload, and reject the queued model loads that needed its memory.

        If the model still works (`is_usable`), it returns to service, exempt from eviction until `allow_eviction` is called. Otherwise it
        stays in the unloading state until `closed` is called.
        """
        residency.is_stuck = True
        if is_usable:
            residency.stage, residency.is_evicted = Stage.READY, False
        self._table.changed[residency.replica] = None
        return self._starter.advance(now)

    def allow_eviction(self, residency: Residency, now: float) -> tuple[CacheEffect, ...]:
        """Let a ready model whose unload failed be evicted again."""
        if residency.stage is Stage.READY:
            residency.is_stuck = False
            self._table.changed[residency.replica] = None
        return self._starter.advance(now)

    def resize(self, replica: Replica, holding: Holding, now: float, *, is_for_next: bool = False) -> tuple[CacheEffect, ...]:
        """Set a model's memory requirement to `holding`, and evict models if that exceeds the budget. A loaded model stays on its GPUs.

        With `is_for_next`, this concerns only a load that waits, and not the server in memory.
        """
        if (waiting := self._table.waiting.get(replica)) is not None and not waiting.is_retry:
            waiting.size_bytes, waiting.footprint = holding
        resident, footprint = None if is_for_next else self._table.resident.get(replica), holding.footprint
        cards = () if resident is None or resident.footprint is None else resident.footprint.cards
        if resident is not None and len(cards) == (0 if footprint is None else footprint.gpus):
            placed = Holding(holding.size_bytes, None if footprint is None else footprint._replace(cards=cards))
            placed = with_more_ram(placed, resident.kept_ram_bytes)
            if resident.awake is None:
                self.budget.change(resident, placed)
            else:
                resident.awake = placed
        self._table.changed[replica] = None
        return self._starter.advance(now)

    def requeue(self, residency: Residency, holding: Holding, now: float, *, is_retry: bool) -> tuple[CacheEffect, ...]:
        """Abort a load whose memory estimate was wrong, and queue it again ahead of other loads. `holding` is the corrected estimate."""
        self._table.drop(residency)
        if residency.leases:
            fresh = self._table.queue_reload(residency)
            fresh.size_bytes, fresh.footprint = holding
            fresh.is_restart = residency.is_restart
            fresh.is_retry, fresh.is_pinned = is_retry, fresh.is_pinned or residency.is_pinned
            move_leases(list(residency.leases), residency, fresh)
            self._table.waiting = {fresh.replica: fresh, **self._table.waiting}
        return self._starter.advance(now)

    def set_pools(self, pools: tuple[MemoryPool, ...], now: float) -> tuple[CacheEffect, ...] | None:
        """Update the memory capacities of host RAM and each GPU, and return the resulting actions. Return None if no capacity changed."""
        return self._starter.advance(now) if self.budget.set_pools(pools) else None

    def check_capacity(self, replica: Replica, wanted: Holding, tenant: Tenant | None = None) -> None:
        """Check that a load of the model could be queued. `wanted` is the memory that it needs. Raises ModelTooLarge, NoCapacity.

        For fairness, a tenant with no other queued model load may exceed the queue's length limit.
        """
        self._starter.check_fit(replica, wanted)
        if len(self._table.waiting) >= self._max_waiting_loads and (
            tenant is None or any(lease.tenant == tenant for each in self.waiting for lease in each.leases)
        ):
            raise NoCapacity(f"{len(self._table.waiting)} models already wait for memory", 1.0)

    def __repr__(self) -> str:
        resident = ", ".join(map(repr, self._table.resident.values())) or "nothing"
        waiting = ", ".join(map(str, self._table.waiting)) or "none"
        return f"<ModelCache {self.used_bytes}/{self.budget_bytes} B, {resident}; waiting: {waiting}>"
