"""Hold the model cache's entries, and move them between stages. The decisions are made by `LoadStarter` and `Evictor`."""

import itertools
from collections.abc import Callable, Collection

from roost.cluster.errors import RoostError
from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.replica import Replica
from roost.worker.core.cache.budget import MemoryBudget
from roost.worker.core.cache.residency import CacheEffect, Cause, Close, HoldReload, Lease, RejectLeases, Residency, Stage, StartLoad
from roost.worker.core.cache.sleep import with_more_ram
from roost.worker.core.memory.options import CacheNeed


class ResidencyTable:
    """The cache entries by replica, with the memory budget that the resident ones are charged to."""

    def __init__(self, budget: MemoryBudget, port_of: Callable[[Replica], int]) -> None:
        self.budget = budget
        self.port_of = port_of
        self.resident: dict[Replica, Residency] = {}
        self.waiting: dict[Replica, Residency] = {}  # in order of arrival
        self.draining: dict[Replica, Residency] = {}
        self.changed: dict[Replica, None] = {}
        self.has_priorities = False  # some lease has had a priority other than 0; until then, nothing needs to compare them
        self.has_replicas = False  # some model has had a second replica; until then, nothing needs to look for one
        self._keys = itertools.count(1)

    @property
    def pinned_bytes(self) -> int:
        return sum(residency.size_bytes for residency in self.resident.values() if residency.is_fixed)

    def replicas_of(self, model: str) -> list[Replica]:
        """Return the model's replicas that hold memory or wait for it, by number."""
        if self.has_replicas:
            return sorted({replica for replica in (*self.resident, *self.waiting) if replica.model == model})
        first = Replica(model)
        return [first] if first in self.resident or first in self.waiting else []

    def siblings(self, replica: Replica) -> list[Residency]:
        """Return the other replicas of this replica's model that keep their memory. A sleeping one wakes on the GPUs that it had."""
        if replica.number == 1 and not self.has_replicas:
            return []
        staying = [each for each in self.resident.values() if each.stage is not Stage.CLOSING or each.awake is not None]
        return [each for each in staying if each.replica != replica and each.model == replica.model]

    def sibling_cards(self, replica: Replica, leaving: Collection[Residency] = ()) -> tuple[int, ...]:
        """Return the GPUs of `siblings`, without those `leaving`."""
        return tuple(sorted([card for each in self.siblings(replica) if each not in leaving for card in each.cards]))

    def siblings_to_displace(self, replica: Replica, wanted: Holding, kept: list[Residency]) -> tuple[Residency, ...]:
        """Return the fewest siblings, last first, whose GPUs a replica needs to grow to `wanted`. Return none if that cannot help."""
        movable = sorted([each for each in self.siblings(replica) if each not in kept], key=lambda each: -each.replica.number)
        for count in range(len(movable) + 1 if movable else 0):
            if self.budget.fits_beside(wanted.avoiding(self.sibling_cards(replica, movable[:count])), kept):
                return tuple(movable[:count])
        return ()

    def queue_load(self, replica: Replica, size_bytes: int, in_place_of: tuple[Replica, ...], footprint: Footprint | None) -> None:
        """Add an entry for the model to the end of the queue of loads that wait for memory."""
        self.waiting[replica] = Residency(
            key=next(self._keys), replica=replica, size_bytes=size_bytes, in_place_of=in_place_of, footprint=footprint
        )
        self.changed[replica] = None
        self.has_replicas |= replica.number > 1

    def queue_reload(self, lost: Residency) -> Residency:
        """Queue a new load of a model that requests still wait for, as after a crash. Return the model's new cache entry."""
        fresh = Residency(key=next(self._keys), replica=lost.replica, size_bytes=lost.size_bytes, last_use=lost.last_use)
        fresh.size_bytes, fresh.footprint = with_more_ram(lost.awake or lost.holding, -lost.kept_ram_bytes).on(())
        fresh.recent_until, fresh.priority, fresh.priority_until = lost.recent_until, lost.priority, lost.priority_until
        self.changed[lost.replica] = None
        return self.waiting.setdefault(lost.replica, fresh)

    def restart(self, residency: Residency, cause: Cause) -> Close:
        """Return the action that stops a model without running requests, and queue its next load for the others. It keeps its pin."""
        fresh = self.queue_reload(residency)
        fresh.is_pinned |= residency.is_pinned
        fresh.is_restart = True
        move_leases(list(residency.leases), residency, fresh)
        return self.close(residency, is_eviction=False, cause=cause)

    def restart_idle(
        self, residency: Residency, cause: Cause, need: CacheNeed, *, is_frugal: bool, priority: int = 0
    ) -> tuple[CacheEffect, ...]:
        """Return the actions that restart an idle model for `need`. It keeps its place in the eviction order."""
        lease = Lease(residency, is_use=False, priority=priority, need=need)
        residency.leases.add(lease)
        close = self.restart(residency, cause)
        lease.residency.is_frugal = is_frugal
        lease.residency.load_cause = cause
        return HoldReload(lease), close

    def stop_waiting(self, residency: Residency) -> None:
        """Remove an entry from the queue of loads."""
        del self.waiting[residency.replica]
        self.changed[residency.replica] = None

    def start_load(self, residency: Residency, cards: tuple[int, ...], now: float) -> StartLoad:
        """Give a waiting model its memory on the GPUs `cards`, and return the action that loads it."""
        self.stop_waiting(residency)
        self.resident[residency.replica] = residency
        residency.port = self.port_of(residency.replica)
        if residency.footprint is not None:
            residency.footprint = residency.footprint._replace(cards=cards, avoided=())
        self.budget.take(residency)
        residency.stage = Stage.LOADING
        residency.load_started_at = now
        return StartLoad(residency)

    def set_draining(self, residency: Residency, *, is_draining: bool) -> None:
        """Set whether the model refuses new requests so that it can be evicted."""
        if residency.is_draining is not is_draining:
            residency.is_draining = is_draining
            self.changed[residency.replica] = None
            if is_draining:
                self.draining[residency.replica] = residency
            else:
                del self.draining[residency.replica]

    def close(self, residency: Residency, *, is_eviction: bool, cause: Cause | None = None) -> Close:
        """Return the action that unloads the model. Its memory stays charged until `drop`."""
        residency.stage, residency.awake, residency.unload_cause = Stage.CLOSING, None, cause
        self.changed[residency.replica] = None
        residency.is_pinned, residency.is_stuck, residency.is_evicted = False, False, is_eviction
        self.set_draining(residency, is_draining=False)
        return Close(residency, is_eviction)

    def drop(self, residency: Residency) -> None:
        """Remove an entry and free its memory. Do nothing if it holds none."""
        if residency.has_memory:
            del self.resident[residency.replica]
            self.budget.give(residency)
            residency.stage = Stage.GONE
            self.changed[residency.replica] = None

    def port_holder(self, replica: Replica) -> Residency | None:
        """Return the other model whose server has the fixed port that this model needs."""
        port = self.port_of(replica)
        return next((each for each in self.resident.values() if each.port == port and each.replica != replica), None) if port else None


def move_leases(leases: list[Lease], source: Residency, target: Residency) -> None:
    """Make the requests behind `leases` wait for the entry `target` instead of `source`."""
    for lease in leases:
        source.leases.discard(lease)
        target.leases.add(lease)
        lease.residency = target


def reject_leases(residency: Residency, error: RoostError) -> RejectLeases:
    """Take all leases from an entry, and return the action that fails their requests with `error`."""
    rejected = tuple(residency.leases)
    residency.leases.clear()
    residency.running = 0
    return RejectLeases(rejected, error)
