"""Carry out the commands that load, unload and unpin models, and unload idle and expired models."""

import math
from collections.abc import Callable

from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import ModelInUse, ModelLoadFailed, NoCapacity, WorkerDraining
from roost.cluster.memory.pools import Holding
from roost.cluster.memory.victims import NO_PREFERRED_VICTIMS, Victims
from roost.cluster.model_spec import ModelSpec
from roost.cluster.replica import ModelOrReplica, Replica, as_replica, model_of
from roost.cluster.worker_state import CacheResult
from roost.scheduler.forecast.idle_gaps import COLD_START_LOADS
from roost.worker.core.cache.load_starter import no_gpu_for_replica
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.jobs import Job, Preload
from roost.worker.core.loading.expiry import ModelExpiry
from roost.worker.core.loading.fetches import ModelFetches
from roost.worker.core.replicas import can_start, replica_for

MAX_PRELOADS = 1_024  # concurrent preloads; several for each model that may wait for memory
PRELOADS_RETRY_S = 1.0


class LoadCommands:
    """Changes which models are in memory without a request. `load_s` returns a model's load time. Times are monotonic seconds."""

    def __init__(
        self,
        node_id: str,
        catalogue: Catalogue,
        cache: ModelCache,
        dispatcher: JobDispatcher,
        fetches: ModelFetches,
        load_s: Callable[[str], float],
    ) -> None:
        self.expiry = ModelExpiry()
        self.default_idle_s = 0.0  # for an entry without `idle_unload_s`; 0.0 keeps its model
        self._load_s = load_s
        self._node_id = node_id
        self._catalogue = catalogue
        self._cache = cache
        self._dispatcher = dispatcher
        self._fetches = fetches

    def preload(
        self,
        name: ModelOrReplica,
        now: float,
        *,
        is_pinned: bool = False,
        leaving: Victims = NO_PREFERRED_VICTIMS,
        restart: Cause | None = None,
    ) -> Preload:
        """Start loading a model ahead of any request. For a LoRA adapter, download it and load its base model.

        The result arrives later through `WorkerCore.effects`, as `Ready` or `Reject`, unless the caller cancels with `WorkerCore.release`.

        - `name`: the replica to load, or a model for any of its replicas.
        - `leaving`: which models to evict first, and whether others may be evicted too.
        - `restart`: why to reload the model if it is already loaded.

        Raises UnknownModel, WorkerDraining, ModelTooLarge or NoCapacity.
        """
        spec, adapter = self._catalogue.get(model_of(name)), ""
        if spec.base:
            spec, adapter = self._catalogue.get(spec.base), spec.name
        if self._dispatcher.is_draining:
            raise WorkerDraining(self._node_id)
        replica = replica_for(self._cache, spec) if isinstance(name, str) else Replica(spec.name, name.number)
        if replica not in self._cache.replicas_of(spec.name) and not can_start(self._cache, spec, replica):
            raise no_gpu_for_replica(replica)
        named = self._displaceable(leaving)
        in_place_of = named + self._cache.idle_of(leaving.spare_copies)  # a busy model would block all loads until it is idle
        if leaving.evicts_no_other and not self._cache.fits(replica, spec.memory_bytes, in_place_of, spec.footprint):
            raise NoCapacity(f"the memory planned for {spec.name} is no longer free", PRELOADS_RETRY_S)
        if len(self._dispatcher.preloads) >= MAX_PRELOADS:
            raise NoCapacity(f"{MAX_PRELOADS} load commands are already in progress", PRELOADS_RETRY_S)
        last_use = resident.last_use if (resident := self._cache.get(replica)) else 0
        acquired = self._fetches.acquire(spec, now, in_place_of, replica, adapter=adapter, evicts_no_other=leaving.evicts_no_other)
        if restart is not None and acquired.result is CacheResult.HIT:
            acquired.lease.is_use, acquired.lease.residency.last_use = False, last_use  # a restart keeps its place in the eviction order
            self._dispatcher.mark_outdated(acquired.lease.residency, restart)
        if restart is None:
            self.expiry.claim(spec.name, "", now)
        preload = Preload(spec.name, now, acquired.result, acquired.lease, next(self._dispatcher.numbers), is_pinned, adapter)
        self._dispatcher.holders[acquired.lease] = preload
        self._dispatcher.preloads.append(preload)
        self._dispatcher.advance(now, acquired.effects)
        for victim in filter(None, map(self._cache.get, named)):
            if victim.is_draining:
                self._hurry_out(victim, spec.name, now)
        return preload

    def start_unasked(self, replica: Replica, now: float) -> Residency | None:
        """Start or wake a model if that needs no download and no eviction, and return its entry. Raises UnknownModel."""
        spec = self._catalogue.get(replica.model)
        if self._dispatcher.is_draining or self._fetches.must_fetch(spec.name) or not can_start(self._cache, spec, replica):
            return None
        self._dispatcher.advance(now, self._cache.start_unasked(replica, Holding(spec.memory_bytes, spec.footprint), now))
        residency = self._cache.get(replica)
        return residency if residency is not None and residency.stage is Stage.LOADING else None

    def _displaceable(self, leaving: Victims) -> tuple[Replica, ...]:
        """Return the named victims, without the loads that must go on: those to be pinned, and all if the load may evict others instead."""
        kept = {each.replica for each in self._dispatcher.preloads if each.is_pinned}
        if not leaving.evicts_no_other:
            kept.update([each.replica for each in self._cache.resident if each.stage is Stage.LOADING])
        return tuple([each for each in leaving.in_place_of if each not in kept])

    def _hurry_out(self, victim: Residency, successor: str, now: float) -> None:
        """Move a draining replica's queued requests to its siblings, and cancel the commands that load it."""
        is_starting = victim.stage is Stage.LOADING
        siblings = self._cache.serving(victim.model)
        needed_tokens = max([lease.need.required for lease in victim.leases], default=0)
        if is_starting and not all(each.can_hold(needed_tokens) for each in siblings):  # it is no spare to that request
            return
        self._dispatcher.move_to_siblings(victim, now)
        if is_starting:
            error = NoCapacity(f"the memory of {victim.replica} has gone to {successor}", PRELOADS_RETRY_S)
            for preload in [each for each in self._dispatcher.preloads if each.lease.residency is victim]:
                self._dispatcher.abort(preload, error, now)
        self._dispatcher.advance(now)

    def unload(self, name: ModelOrReplica, now: float, cause: Cause | None = None, *, may_sleep: bool = False) -> list[Residency]:
        """Start unloading an idle model, even if pinned: all its replicas, or the one that is named. Return their entries.

        With `may_sleep`, a server sleeps instead if it can.
        If one is loading only because of load commands, cancel the load and reject them. Raises UnknownModel, ModelInUse.
        """
        name, replicas = self.replicas_named(name)
        if name not in self._catalogue.retired:  # schedulers cannot re-route a removed model's requests
            for replica in replicas:
                self._dispatcher.drop_parked(replica, now)
        holders = self._dispatcher.holders.values()
        if users := sum(holder.adapter == name for holder in holders):
            raise ModelInUse(name, users)
        self._cancel_preloads(replicas, now)
        if users := sum(holder.lease.residency.replica in replicas for holder in holders):
            raise ModelInUse(name, users)
        self._fetches.stop_fetch(name)
        closing, close = [], self._cache.set_aside if may_sleep else self._cache.unload
        for replica in replicas:
            closing.append(self._cache.get(replica))
            self._dispatcher.apply_cache_effects(close(replica, now, cause))
        self._dispatcher.advance(now)
        return [each for each in closing if each is not None]

    def replicas_named(self, name: ModelOrReplica) -> tuple[str, list[Replica]]:
        """Return the model that a command names, and the replicas that it applies to. Raises UnknownModel."""
        name = self.resolve(name)
        if isinstance(name, str):
            return name, self._cache.replicas_of(name) or [Replica(name)]
        return name.model, [name]

    def resolve(self, name: ModelOrReplica) -> ModelOrReplica:
        """Return what a command names, with the model's own name in place of an alias. Raises UnknownModel."""
        model = self._catalogue.get(model_of(name)).name
        return model if isinstance(name, str) else Replica(model, name.number)

    def unload_idle(self, now: float) -> None:
        """Unload expired models that nobody needs, and unpinned models that have been idle for long enough.

        An idle server sleeps and is parked instead, as far as that takes only free RAM.
        """
        self._unload_expired(now)
        for residency in [*self._cache.idle(), *(each for each in self._cache.resident if each.stage is Stage.ASLEEP)]:
            spec = self._catalogue.get(residency.model)
            if now >= self._idle_ends_at(spec, residency.idle_since) and self._cache.find(residency.replica) is not CacheResult.JOIN:
                if residency.stage is Stage.ASLEEP:
                    if effects := self._cache.sleepers.park_if_free(residency):
                        self._dispatcher.advance(now, tuple(effects))
                    continue
                setting = "idle_unload_s" if spec.idle_unload_s else "--idle-unload"
                cause = Cause("idle", f"for {spec.idle_unload_s or self.default_idle_s:g} s ({setting})")
                self.unload(residency.replica, now, cause, may_sleep=True)

    def unloads_at(self, name: str, now: float) -> float:
        """Return when a model in memory is unloaded if no further request comes, or inf. A busy model counts as idle from now."""
        replicas = self._cache.replicas(name)
        if all(each.stage is Stage.ASLEEP for each in replicas) and name not in self.expiry.expired:
            return math.inf
        if not replicas or any(each.is_pinned for each in replicas):
            return math.inf
        spec = self._catalogue.get(name)
        idle_ends_at = self._idle_ends_at(spec, max([now if each.is_in_use else each.idle_since for each in replicas]))
        return min(idle_ends_at, self._expires_at(spec)) if name in self.expiry.expired and not spec.is_kept else idle_ends_at

    def _idle_ends_at(self, spec: ModelSpec, idle_since: float) -> float:
        """Return when an idle model's time is up. A caller's `keep_alive` can prolong the default time, but not the entry's."""
        if spec.idle_unload_s:
            return idle_since + spec.idle_unload_s
        if not self.default_idle_s or spec.stays_when_idle or spec.is_kept:
            return math.inf
        return max(idle_since + self.default_idle_s, self.expiry.kept_until(spec.name))

    def _expires_at(self, spec: ModelSpec) -> float:
        worth_s = spec.cold_start_worth_s or COLD_START_LOADS * self._load_s(spec.name)
        return max(self.expiry.last_claimed_at(spec.name) + worth_s, self.expiry.kept_until(spec.name))

    def expire(self, name: str, caller: str, now: float, keep_s: float = 0.0) -> None:
        """Record that `caller` is done with a model, or with a LoRA adapter's base model, in `keep_s` seconds. Raises UnknownModel.

        The model is unloaded then, here or by a later `unload_idle`, once it is idle and other callers' claims are older than its
        `cold_start_worth_s`. A model that is pinned or has a minimum replica count stays.
        """
        spec = self._catalogue.get(name)
        self.expiry.expire(spec.base or spec.name, caller, now + keep_s)
        self._unload_expired(now)

    def _unload_expired(self, now: float) -> None:
        in_use = {holder.model for holder in self._dispatcher.holders.values()}
        self.expiry.retain(lambda name: name in in_use or (name in self._catalogue and bool(self._cache.replicas(name))))
        for name, caller in list(self.expiry.expired.items()):
            replicas = [each for each in self._cache.replicas(name) if each.stage is not Stage.CLOSING]
            if name in in_use or not replicas:
                continue
            spec = self._catalogue.get(name)
            if any(each.is_pinned for each in replicas) or spec.is_kept:
                del self.expiry.expired[name]
            elif now >= self._expires_at(spec):
                del self.expiry.expired[name]
                self.unload(name, now, Cause("keep_alive", caller))

    def cancel_load(self, name: ModelOrReplica, now: float) -> None:
        """Cancel a model's load after its load command was withdrawn, unless a request or another load command is waiting for it."""
        model, number = as_replica(name)
        model = self._catalogue.resolve_alias(model)
        self._fetches.stop_fetch(model)
        self._dispatcher.advance(now, self._cache.stop_load(Replica(model, number), now))

    def unpin(self, name: str, now: float) -> bool:
        """Make a model evictable, even if an unfinished load asked to pin it. Return False if it was not pinned. Raises UnknownModel."""
        spec = self._catalogue.get(name)
        name = spec.base or spec.name  # pinning a LoRA adapter pins its base model
        pinning = [each for each in self._dispatcher.preloads if each.model == name and each.is_pinned]
        for pending in pinning:
            pending.is_pinned = False
        pinned = [each.replica for each in self._cache.replicas(name) if each.is_pinned]
        for replica in pinned:
            self._dispatcher.apply_cache_effects(self._cache.unpin(replica, now) or ())
        self._dispatcher.advance(now)
        return bool(pinned or pinning)

    def _cancel_preloads(self, replicas: list[Replica], now: float) -> None:
        if any(isinstance(holder, Job) and holder.replica in replicas for holder in self._dispatcher.holders.values()):
            return
        for preload in [each for each in self._dispatcher.preloads if each.replica in replicas]:
            self._dispatcher.abort(preload, ModelLoadFailed(preload.model, "it was unloaded while it was being loaded"), now)
