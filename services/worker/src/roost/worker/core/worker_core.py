"""The worker's state machine: requests (jobs) from arrival to completion, and the models they need. No IO, clock or tasks.

The caller passes the current time to a method, then executes the actions from `effects()` in order. Invariants:

- Each accepted job is granted a slot (allowed to run), rejected or cancelled exactly once.
- Every change to the reported state (the state that schedulers see) is followed by one `ReportChange` action.
- Only idle unloading depends on time alone, and the caller polls for it.
"""

from __future__ import annotations

import enum
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import EngineFailed, HandedOver, ModelInUse, ModelLoadFailed, NoCapacity, RoostError, WorkerDraining
from roost.cluster.memory.pools import Holding, MemoryPool
from roost.cluster.memory.victims import NO_PREFERRED_VICTIMS, Victims
from roost.cluster.models.tiers import StoredModel
from roost.cluster.worker_state import CacheResult, CatalogueModel, DecisionOutcome
from roost.placement.queueing.fairness import NO_TENANT, Tenant
from roost.worker.core.admission.deadlines import DeadlineAdmission
from roost.worker.core.cache.eviction import EVICTIONS
from roost.worker.core.cache.model_cache import Acquired, ModelCache
from roost.worker.core.cache.residency import CacheEffect, Lease, RejectLeases, Residency, Stage, StopFetch
from roost.worker.core.cache.statuses import Statuses
from roost.worker.core.concurrency import CPU_SLOTS, concurrency_of
from roost.worker.core.effects import LOAD_CHANGED, STATE_CHANGED, Effect, Grant, Ready, Reject
from roost.worker.core.fair.loads import FairLoads
from roost.worker.core.jobs import Holder, IncomingRequest, Job, Preload
from roost.worker.core.reporting.failures import ModelFailures
from roost.worker.core.reporting.outcomes import MAX_DECISION_ID, Outcomes
from roost.worker.core.slots import Slots
from roost.worker.core.tiers import ModelFiles, Tiers
from roost.worker.core.time_estimates import TimeEstimates
from roost.worker.core.timings import MeasuredTimes

MAX_PRELOADS = 1_024  # concurrent preloads; several for each model that may wait for memory
PRELOADS_RETRY_S = 1.0
# Cached because enum member lookup is slow and every request uses these.
_HIT, _JOIN, _REFUSED = CacheResult.HIT, CacheResult.JOIN, CacheResult.REFUSED


class MigrationReason(enum.Enum):
    """Why running generations must migrate to other workers."""

    DRAIN = "drain"  # the drain's grace period has ended
    UNLOAD = "room"  # the model is being unloaded


@dataclass(frozen=True, slots=True)
class Capacity:
    """A worker's resource limits. `eviction` names its eviction policy. A queued request gains one priority level per `aging_s` seconds."""

    memory_bytes: int
    slots: int  # 0 to follow the loaded models
    queue_capacity: int
    aging_s: float = 10.0
    eviction: str = "lru"
    pools: tuple[MemoryPool, ...] = ()  # the host pool and one per GPU, within the total of `memory_bytes`
    max_sleepers: int = 4


class WorkerCore:
    """Decides when a worker's requests run and which models it keeps in memory. Not thread-safe; times are monotonic seconds.

    `unmeasured_load_s` gives the engine's load time estimate for a model that was never loaded.
    """

    def __init__(self, node_id: str, catalogue: Catalogue, capacity: Capacity, *, unmeasured_load_s: Callable[[ModelSpec], float]) -> None:
        self.node_id = node_id
        self.catalogue = catalogue
        self.is_draining = False
        self._migrate_at = math.inf
        self._migrating_models: Counter[str] = Counter()  # models being unloaded with migration
        self.loads = 0  # successful loads
        self.evictions = 0
        self.times = MeasuredTimes()
        self.outcomes = Outcomes()
        self.failures = ModelFailures()
        self._has_fixed_slots = capacity.slots > 0
        self.slots = Slots(
            capacity.slots or CPU_SLOTS,
            queue_capacity=capacity.queue_capacity,
            aging_s=capacity.aging_s,
            service_s=self.times.expected_service_s,
        )
        self.expected = TimeEstimates(catalogue, self.times, unmeasured_load_s)
        victims = EVICTIONS[capacity.eviction](self.expected.load_s, capacity.memory_bytes)
        self.cache = ModelCache(
            capacity.memory_bytes,
            victims=victims,
            keeps=lambda name: name in catalogue and catalogue.get(name).is_kept,
            pools=capacity.pools,
            max_sleepers=capacity.max_sleepers,
            port_of=lambda name: catalogue.get(name).fixed_port if name in catalogue else 0,
        )
        self._deadlines = DeadlineAdmission(self.slots, self.cache, self.times)
        self.tiers = Tiers()
        self.statuses = Statuses(catalogue, self.cache, self.slots, self.expected, self.tiers)
        self._outcome_buffers = [self.outcomes]
        self._holders: dict[Lease, Holder] = {}
        self._preloads: list[Preload] = []
        self._outdated: list[Residency] = []  # models that restart once their running requests have ended
        self._numbers = itertools.count(1)
        self._effects: list[Effect] = []
        self._has_changes = False
        self._has_load_changes = False

    # --- requests ---------------------------------------------------------------------------------

    def arrive(  # noqa: C901, PLR0912, PLR0915
        self, request: IncomingRequest, now: float, *, waited_s: float = 0.0, time_left_s: float = 0.0, max_tokens: int = 0
    ) -> Job:
        """Accept a request: queue it, and start loading its model if needed.

        `waited_s` is the time already spent queued elsewhere, and `time_left_s` the time until its deadline (0.0: none). Raises
        UnknownModel, WorkerDraining, NoCapacity, DeadlineImpossible or ModelTooLarge, and reports the rejection to the scheduler.
        """
        slots, cache, tenant = self.slots, self.cache, request.tenant
        if tenant is not None or cache.fair is not None:
            tenant = self._enable_fair_sharing(tenant)
        try:
            spec, adapter = self.catalogue.get(request.model), ""
            if spec.base:
                spec, adapter = self.catalogue.get(spec.base), spec.name
            if self.is_draining:
                raise WorkerDraining(self.node_id)
            if slots.is_full and slots.queue.over_share(tenant) is None and not self._starts_at_once(spec.name, adapter):
                raise slots.queue_full_error(self._queue_space_in_s(now))
            deadline = self._deadlines.deadline_for(spec.name, max_tokens, time_left_s, waited_s, now) if time_left_s else None
            if deadline is not None:
                ahead = self.position(request, now, waited_s=waited_s)
                self._deadlines.check_arrival(spec.name, deadline, ahead, reversed(self._holders.values()), now)
            spare = request.spare_copies  # untrusted: only reorders idle models that are not kept
            if adapter and self._must_fetch(adapter):
                acquired = self.tiers.join(adapter, now)
            elif self._must_fetch(spec.name):
                acquired = self._join_fetch(spec, now)
            else:
                acquired = cache.acquire(
                    spec.name, spec.memory_bytes, now, spare and cache.evictable_of(spare), spec.footprint, tenant=tenant
                )
        except RoostError:
            self.reject_decision(request.decision_id)
            raise
        found, lease = acquired.result, acquired.lease
        # A request that waited in the scheduler for this load counts as a join, not as a hit.
        result = _JOIN if found is _HIT and request.waited_for_load else found
        job = Job(spec.name, request.priority, now, result, lease, next(self._numbers), can_reroute=request.can_reroute, adapter=adapter)
        job.deadline = deadline
        self._holders[lease] = job
        self._record_outcome(request.decision_id, result)
        if acquired.effects:
            self._apply_cache_effects(acquired.effects)
        if tenant is not None:
            job.tenant, lease.tenant, job.requested_priority = tenant, tenant, request.requested_priority
            if not slots.has_slot_for(lease.residency):
                self._displace_for(job, now)
        if found is not _HIT and lease not in self._holders:  # its load was rejected at once, so it must not stay queued
            self._has_changes = True
            return job
        if found is _HIT and slots.try_start(job, now):
            cache.start(lease)
            self._count_lookup(job)
            self._effects.append(Grant(job))
        else:
            if not job.can_reroute:
                self._count_lookup(job)
            slots.admit(job, now, waited_s)
            self._grant(now)  # a job whose model is ready may bypass jobs that wait for a load
        if found is _HIT:
            self._has_load_changes = True
        else:
            self._has_changes = True
        return job

    def _starts_at_once(self, name: str, adapter: str) -> bool:
        """Return whether a new request needs no place in the queue, so that other models' backlogs cannot shut it out."""
        residency = self.cache.get(name)
        if residency is None or not residency.takes_new_requests or self._must_fetch(adapter or name):
            return False
        return self.slots.has_slot_for(residency)

    def reject_decision(self, decision_id: str) -> None:
        """Queue a notice to the scheduler that a request was rejected on arrival.

        The scheduler then frees the capacity that it reserved for the request on this worker.
        """
        self._record_outcome(decision_id, _REFUSED)
        self._has_changes = True

    def release(self, holder: Holder, now: float, *, is_ok: bool = False) -> None:
        """Clean up after a request or a model load command ends, so that its slot is free and its model can be evicted. Idempotent.

        A request that is still queued leaves the queue. Only successful requests (`is_ok`) update the service time estimate.
        """
        if self._holders.pop(holder.lease, None) is None:
            return
        if isinstance(holder, Job):
            if is_ok and holder.granted_at is not None:
                self.times.served(holder.model, now - holder.granted_at)
                if holder.deadline is not None:
                    self._deadlines.record(holder, holder.deadline, now - holder.granted_at)
                self.failures.served(holder.model)
                if holder.adapter:
                    self.failures.served(holder.adapter)
            self._count_lookup(holder)
            if holder.charged_s and holder.granted_at is not None:
                self.slots.queue.settle(holder, now - holder.granted_at)
            self.slots.release(holder)
        else:
            self._preloads.remove(holder)
        self._apply_cache_effects(self.cache.release(holder.lease, now))
        self._advance(now)

    def restart_for(self, job: Job, now: float) -> None:
        """Restart a model's server to add the LoRA adapter that the request `job` needs. Some servers accept adapters only at startup.

        The request returns to the queue, and the restart waits for the model's other running requests. Raises EngineFailed if the model has
        crashed, or NoCapacity if the queue is full.
        """
        if job.lease.residency.stage is not Stage.READY:
            raise EngineFailed(job.model, "the model was lost", is_model_lost=True)
        if self.slots.is_full:
            raise self.slots.queue_full_error(self._queue_space_in_s(now))
        self._mark_outdated(job.lease.residency)
        self.cache.pause(job.lease)
        self.slots.release(job)
        job.granted_at = None
        self.slots.admit(job, now, now - job.accepted_at)
        self._advance(now)

    def reroute(self, name: str, requests: int, now: float) -> int:
        """Send up to `requests` of the model's queued requests back to their clients to try other workers, from the head of the queue.

        Return how many were re-routed. Raises UnknownModel.
        """
        name = self.catalogue.get(name).name
        jobs = [job for job in self._holders.values() if isinstance(job, Job) and job.model == name]
        waiting = [job for job in jobs if job.granted_at is None and job.can_reroute]
        rerouted = sorted(waiting, key=lambda job: (self.slots.ahead(job, now), job.number))[:requests]
        for job in rerouted:
            self._abort(job, HandedOver(self.node_id), now)
        if rerouted:
            self._advance(now)
        return len(rerouted)

    # --- load, unload and drain commands ---

    def preload(
        self, name: str, now: float, *, is_pinned: bool = False, leaving: Victims = NO_PREFERRED_VICTIMS, restarts: bool = False
    ) -> Preload:
        """Start loading a model ahead of any request. For a LoRA adapter, download it and load its base model.

        The result arrives later through `effects()`, as `Ready` or `Reject`, unless the caller cancels with `release`.

        - `leaving`: which models to evict first, and whether others may be evicted too.
        - `restarts`: reload the model if it is already loaded.

        Raises UnknownModel, WorkerDraining, ModelTooLarge or NoCapacity.
        """
        spec, adapter = self.catalogue.get(name), ""
        if spec.base:
            spec, adapter = self.catalogue.get(spec.base), spec.name
        if self.is_draining:
            raise WorkerDraining(self.node_id)
        in_place_of = leaving.in_place_of + self.cache.idle_of(leaving.spare_copies)  # a busy model would block all loads until it is idle
        if leaving.evicts_no_other and not self.cache.fits(spec.name, spec.memory_bytes, in_place_of, spec.footprint):
            raise NoCapacity(f"the memory planned for {spec.name} is no longer free", PRELOADS_RETRY_S)
        if len(self._preloads) >= MAX_PRELOADS:
            raise NoCapacity(f"{MAX_PRELOADS} load commands are already in progress", PRELOADS_RETRY_S)
        acquired = self.tiers.join(adapter, now) if adapter and self._must_fetch(adapter) else self._acquire(spec, now, in_place_of)
        if restarts and acquired.result is _HIT:
            self._mark_outdated(acquired.lease.residency)
        preload = Preload(spec.name, now, acquired.result, acquired.lease, next(self._numbers), is_pinned, adapter)
        self._holders[acquired.lease] = preload
        self._preloads.append(preload)
        self._apply_cache_effects(acquired.effects)
        self._advance(now)
        return preload

    def unload(self, name: str, now: float) -> Residency | None:
        """Start unloading an idle model, even if pinned. Return its model cache entry, or None if the model was not in memory.

        If the model is loading only because of load commands, cancel the load and reject them. Raises UnknownModel, ModelInUse.
        """
        name = self.catalogue.get(name).name
        if users := sum(holder.adapter == name for holder in self._holders.values()):
            raise ModelInUse(name, users)
        self._cancel_preloads(name, now)
        if (fetch := self.tiers.fetches.get(name)) is not None and fetch.residency.is_in_use:
            raise ModelInUse(name, len(fetch.residency.leases))
        self._stop_fetch(name)
        unloaded = self.cache.unload(name, now)
        self._apply_cache_effects(unloaded.effects)
        self._advance(now)
        return unloaded.residency

    def unload_idle(self, now: float) -> None:
        """Unload unpinned models that have been idle for their `idle_unload_s`."""
        for residency in [*self.cache.idle(), *(each for each in self.cache.resident if each.stage is Stage.ASLEEP)]:
            timeout_s = self.catalogue.get(residency.name).idle_unload_s
            if timeout_s and now - residency.idle_since >= timeout_s and self.cache.find(residency.name) is not _JOIN:
                self.unload(residency.name, now)

    def cancel_load(self, name: str, now: float) -> None:
        """Cancel a model's load after its load command was withdrawn, unless a request or another load command is waiting for it."""
        self._stop_fetch(self.catalogue.resolve_alias(name))
        self._apply_cache_effects(self.cache.stop_load(self.catalogue.resolve_alias(name), now))
        self._advance(now)

    def unpin(self, name: str, now: float) -> bool:
        """Make a model evictable, even if an unfinished load asked to pin it. Return False if it was not pinned. Raises UnknownModel."""
        spec = self.catalogue.get(name)
        name = spec.base or spec.name  # pinning a LoRA adapter pins its base model
        pinning = [each for each in self._preloads if each.model == name and each.is_pinned]
        for pending in pinning:
            pending.is_pinned = False
        effects = self.cache.unpin(name, now)
        self._apply_cache_effects(effects or ())
        self._advance(now)
        return effects is not None or bool(pinning)

    def drain(self, *, resume: bool, until: float = math.inf) -> int:
        """Stop accepting requests, or accept them again if `resume`. Return the number of unfinished requests.

        Requests that are still running at time `until` migrate to other workers.
        """
        self.is_draining = not resume
        self._migrate_at = math.inf if resume else until
        self._has_changes = True
        return self.slots.unfinished

    @contextmanager
    def migrating(self, name: str) -> Iterator[None]:
        """Make the requests for model `name` migrate to other workers while the `with` block unloads it. Raises UnknownModel."""
        name = self.catalogue.get(name).name
        self._migrating_models[name] += 1
        try:
            yield
        finally:
            self._migrating_models -= Counter((name,))

    def migration_reason(self, name: str, now: float) -> MigrationReason | None:
        """Return why the model's requests should migrate to another worker, or None if they may finish here."""
        if now >= self._migrate_at:
            return MigrationReason.DRAIN
        if not self._migrating_models or self.catalogue.resolve_alias(name) not in self.catalogue:
            return None
        spec = self.catalogue.get(name)
        return MigrationReason.UNLOAD if spec.name in self._migrating_models or spec.base in self._migrating_models else None

    # --- LoRA adapters ---

    def set_adapters(self, adapters: Mapping[str, StoredModel | None]) -> None:
        """Record which LoRA adapters are loaded, by name, for reporting to schedulers. A None value marks an adapter as unloaded."""
        for name, stored in adapters.items():
            self.tiers.set_in_memory(name, stored)
        self._has_changes = True

    def wanted_adapters(self) -> list[str]:
        """Return the names of the LoRA adapters that unfinished requests and load commands need, oldest first."""
        return [holder.adapter for holder in sorted(self._holders.values(), key=_number) if holder.adapter]

    def _acquire_base_models(self, fetched: Residency, now: float) -> None:
        """Request the base model, loading it if needed, for each request whose LoRA adapter has just finished downloading."""
        for holder in sorted([self._holders.pop(lease) for lease in fetched.leases], key=_number):
            try:
                acquired = self._acquire(self.catalogue.get(holder.model), now, (), holder.lease.tenant)
            except RoostError as error:
                self._reject(holder, error)
            else:
                acquired.lease.tenant, holder.lease = holder.lease.tenant, acquired.lease
                self._holders[acquired.lease] = holder
                self._apply_cache_effects(acquired.effects)
        fetched.leases.clear()

    def _mark_outdated(self, residency: Residency) -> None:
        if not residency.is_outdated:
            residency.is_outdated = True
            self._outdated.append(residency)

    def _restart_outdated(self, now: float) -> None:
        """Restart each model that must pick up a new LoRA adapter, once the model has no running request."""
        for residency in [each for each in self._outdated if not each.running]:
            self._outdated.remove(residency)
            residency.is_outdated = False
            if residency.stage is Stage.READY and residency.leases:
                spec, lease, was_pinned = self.catalogue.get(residency.name), next(iter(residency.leases)), residency.is_pinned
                self._apply_cache_effects(self.cache.lost(residency, now))
                self._apply_cache_effects(self.cache.resize(spec.name, Holding(spec.memory_bytes, spec.footprint), now))
                if was_pinned:
                    self._apply_cache_effects(self.cache.pin(lease, now))

    # --- files and fetches ---

    def set_files(self, files: Mapping[str, ModelFiles | None]) -> None:
        """Record, by model name, whether each model's files are on disk. A None value means that the model never needs a download."""
        self._has_changes |= self.tiers.set_files(files)

    def fetch_progress(self, name: str, done_bytes: int, total_bytes: int, now: float) -> None:
        """Record how much of a model's files has arrived. `total_bytes` is 0 if unknown. Call this about once a second."""
        self.tiers.progress(name, done_bytes, total_bytes, now)
        self._has_changes = True

    def fetched(self, residency: Residency, size_bytes: int, now: float) -> None:
        """Record that a model's download of `size_bytes` has finished. Load the model if a request or load command waits for it."""
        self.set_files({residency.name: ModelFiles(is_on_disk=True, size_bytes=size_bytes)})
        if self.tiers.end(residency):
            spec = self.catalogue.get(residency.name)
            if spec.base:
                self._acquire_base_models(residency, now)
            else:
                self._apply_cache_effects(self.cache.take_over(residency, Holding(spec.memory_bytes, spec.footprint), now))
            self._advance(now)

    def fetch_failed(self, residency: Residency, error: RoostError, now: float) -> None:
        """Record that a model's download failed, and reject the requests and load commands that wait for the model."""
        if self.tiers.end(residency):
            self.failed(residency, error, now)

    def _must_fetch(self, name: str) -> bool:
        tiers = self.tiers
        return (name in tiers.missing and self.cache.get(name) is None and self.cache.find(name) is not _JOIN) or name in tiers.fetches

    def _acquire(self, spec: ModelSpec, now: float, in_place_of: tuple[str, ...], tenant: Tenant | None = None) -> Acquired:
        if self._must_fetch(spec.name):
            return self._join_fetch(spec, now)
        return self.cache.acquire(spec.name, spec.memory_bytes, now, in_place_of, spec.footprint, tenant=tenant)

    def _join_fetch(self, spec: ModelSpec, now: float) -> Acquired:
        self.cache.check_capacity(spec.name, Holding(spec.memory_bytes, spec.footprint))
        return self.tiers.join(spec.name, now)

    def _stop_fetch(self, name: str) -> None:
        fetch = self.tiers.fetches.get(name)
        if fetch is not None and not fetch.residency.is_in_use and self.tiers.end(fetch.residency):
            self._effects.append(StopFetch(fetch.residency))

    # --- results of loads and closes ---

    def loaded(self, residency: Residency, max_parallel: int, now: float, *, is_timed: bool = True, asleep: Holding | None = None) -> None:
        """Mark a model as ready for `max_parallel` concurrent requests. Do nothing if its load was cancelled.

        `asleep` is the memory that the model would use in sleep mode (weights moved to host RAM), or None if it has no sleep mode.
        """
        if residency.stage is not Stage.LOADING:
            return
        self.loads += 1
        residency.asleep = residency.asleep or asleep  # a measured value stays
        if residency.awake is not None:
            self.times.woke(residency.name, now - residency.load_started_at)
        elif is_timed:  # false for a model that its server already had in memory
            self.times.loaded(residency.name, now - residency.load_started_at)
        self.failures.loaded(residency.name)
        self._apply_cache_effects(self.cache.loaded(residency, max_parallel, now))
        self._count_slots()
        self._advance(now)

    def failed(self, residency: Residency, error: RoostError, now: float) -> None:
        """Record that a model failed to load, free its memory, and reject the requests and load commands that wait for it."""
        self.failures.load_failed(residency.name, error)
        self._apply_cache_effects(self.cache.load_failed(residency, error, now))
        self._advance(now)

    def lost(self, residency: Residency, now: float) -> bool:
        """Mark a loaded model as unusable, for example because its server crashed. Return False if it was already marked.

        The caller must `release` the model's running requests. Its queued requests wait for it to load again.
        """
        effects = self.cache.lost(residency, now)
        self._apply_cache_effects(effects)
        self._advance(now)
        return bool(effects)

    def closed(self, residency: Residency, now: float) -> None:
        """Record that a model has finished unloading, and start the loads that were waiting for its memory."""
        self._count_eviction(residency, now)
        self._apply_cache_effects(self.cache.closed(residency, now))
        self._advance(now)

    def slept(self, residency: Residency, holding: Holding, now: float) -> None:
        """Record that a model has entered sleep mode, with its weights in host RAM. `holding` is the memory that it still uses."""
        self._count_eviction(residency, now)
        self._apply_cache_effects(self.cache.slept(residency, holding, now))
        self._advance(now)

    def _count_eviction(self, residency: Residency, now: float) -> None:
        if residency.is_evicted and residency.has_memory:
            self.evictions += 1
            self.times.evicted(residency.name, now - residency.closing_since)

    def close_failed(self, residency: Residency, now: float, *, is_usable: bool) -> None:
        """Record that unloading a model failed. If `is_usable`, the model serves requests again and is not evicted for now."""
        self._apply_cache_effects(self.cache.close_failed(residency, now, is_usable=is_usable))
        self._count_slots()
        self._advance(now)

    def allow_eviction(self, residency: Residency, now: float) -> None:
        """Let a model whose unload failed be evicted again."""
        self._apply_cache_effects(self.cache.allow_eviction(residency, now))
        self._advance(now)

    def restart_when_free(self, residency: Residency, now: float) -> None:
        """Start no more requests on a model's server, and restart it for the queued ones once the running ones have ended."""
        self._mark_outdated(residency)
        self._advance(now)

    def resize(self, name: str, holding: Holding, now: float) -> None:
        """Change how much memory is reserved for a model, and evict models if the worker's memory limit is then exceeded."""
        self._apply_cache_effects(self.cache.resize(name, holding, now))
        self._advance(now)

    def requeue(self, residency: Residency, holding: Holding, now: float, *, is_retry: bool) -> None:
        """Retry a model load whose memory estimate was wrong, ahead of other waiting loads. `holding` is the corrected estimate."""
        self._apply_cache_effects(self.cache.requeue(residency, holding, now, is_retry=is_retry))
        self._advance(now)

    def set_pools(self, pools: tuple[MemoryPool, ...], now: float) -> None:
        """Update the memory available to models in host RAM and on each GPU. A GPU's share changes with what other programs use."""
        if (effects := self.cache.set_pools(pools, now)) is not None:
            self._apply_cache_effects(effects)
            self._advance(now)

    # --- queries ---

    def effects(self) -> list[Effect]:
        """Return and clear the pending actions for the caller to execute, such as loading a model. Any `ReportChange` comes last."""
        taken = self._effects
        if self._has_changes or self.failures.has_changed:
            taken.append(STATE_CHANGED)
        elif self._has_load_changes:
            taken.append(LOAD_CHANGED)
        elif not taken:
            return []
        self._has_changes = self._has_load_changes = self.failures.has_changed = False
        self._effects = []
        return taken

    def add_outcome_buffer(self) -> Outcomes:
        """Create a buffer of request results (model cache hit, miss or rejection) to report to a scheduler. Each scheduler has its own."""
        buffer = Outcomes()
        self._outcome_buffers.append(buffer)
        return buffer

    def position(self, request: IncomingRequest, now: float, *, waited_s: float = 0.0) -> int:
        """Count the queued jobs that would run before this request if it arrived now."""
        return self.slots.position(request.requested_priority or request.priority, now, waited_s, request.tenant)

    def catalogue_models(self) -> tuple[CatalogueModel, ...]:
        """Return the worker's configured models for reporting to schedulers: sorted by name, with expected load times."""
        return self.tiers.with_download_sizes(self.catalogue.as_reported(self.expected.load_s))

    # --- tenants ---

    def _enable_fair_sharing(self, tenant: Tenant | None) -> Tenant:
        """Turn on fair sharing of model memory between tenants, if it is not on yet.

        Return `tenant`, or the default tenant if it is None.
        """
        if self.cache.fair is None:
            self.cache.share_fairly(FairLoads(self.cache.budget, self.expected.start_s))
        return tenant or NO_TENANT

    def _displace_for(self, job: Job, now: float) -> None:
        """If the queue is full, make space for the new request `job` by rejecting a request of the tenant furthest over its fair share."""
        name = self.slots.queue.over_share(job.tenant) if self.slots.is_full and job.lease in self._holders else None
        if name is None:
            return
        queued = [each for each in self._holders.values() if isinstance(each, Job) and each.ticket is not None]
        last = max([each for each in queued if (each.tenant or NO_TENANT).name == name], key=_displacement_rank)
        self._abort(last, self.slots.queue_full_error(self._queue_space_in_s(now)), now)
        self._has_changes = True

    # --- internals ---

    def _count_lookup(self, job: Job) -> None:
        """Count the request as a model cache hit or miss, once. Call this only when the request can no longer move to another worker."""
        if not job.is_counted:
            job.is_counted = True
            self.outcomes.record_lookup(job.cache_result)

    def _record_outcome(self, decision_id: str, found: CacheResult) -> None:
        """Queue a request's model cache hit, miss or rejection for the next report to each scheduler."""
        if 0 < len(decision_id) <= MAX_DECISION_ID:
            outcome = DecisionOutcome(decision_id, found)
            for outcomes in self._outcome_buffers:
                outcomes.add(outcome)

    def _queue_space_in_s(self, now: float) -> float:
        """Estimate the seconds until the queue has space: until a slot frees up or, if none is busy, the first load finishes."""
        if self.slots.busy:
            return self.times.mean_service_s() / self.slots.busy
        loads = [
            residency.load_started_at + self.expected.load_s(residency.name) - now
            for residency in self.cache.resident
            if residency.stage is Stage.LOADING
        ]
        return min(loads, default=self.times.mean_service_s())

    def _apply_cache_effects(self, effects: tuple[CacheEffect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, RejectLeases):
                for holder in sorted((self._holders.pop(lease) for lease in effect.leases), key=_number):
                    self._reject(holder, effect.error)
                continue
            self._effects.append(effect)
        if effects:
            self._count_slots()

    def _count_slots(self) -> None:
        if not self._has_fixed_slots:
            self.slots.resize(concurrency_of(self.cache.resident, self.catalogue))

    def _cancel_preloads(self, name: str, now: float) -> None:
        if any(isinstance(holder, Job) and holder.model == name for holder in self._holders.values()):
            return
        for preload in [each for each in self._preloads if each.model == name]:
            self._abort(preload, ModelLoadFailed(name, "it was unloaded while it was being loaded"), now)

    def _abort(self, holder: Holder, error: RoostError, now: float) -> None:
        """Fail an accepted request or model load command with `error`, and drop its reference to the model."""
        del self._holders[holder.lease]
        self._reject(holder, error)
        self._apply_cache_effects(self.cache.release(holder.lease, now))

    def _reject(self, holder: Holder, error: RoostError) -> None:
        if isinstance(holder, Job):
            if not isinstance(error, HandedOver):
                self._count_lookup(holder)
            self.slots.release(holder)
        else:
            self._preloads.remove(holder)
        self._effects.append(Reject(holder, error))

    def _advance(self, now: float) -> None:
        """After a state change, start the queued requests that can now run, and complete the load commands whose model is ready."""
        if self._outdated:
            self._restart_outdated(now)
        if self._preloads:
            self._complete_preloads(now)
        self._grant(now)
        self._has_changes = True

    def _complete_preloads(self, now: float) -> None:
        ready = [each for each in self._preloads if each.lease.residency.stage is Stage.READY and not each.lease.residency.is_outdated]
        for preload in ready:
            self._preloads.remove(preload)
            del self._holders[preload.lease]
            if preload.is_pinned:
                self._apply_cache_effects(self.cache.pin(preload.lease, now))
            self._effects.append(Ready(preload))
            self._apply_cache_effects(self.cache.release(preload.lease, now))

    def _grant(self, now: float) -> None:
        slots = self.slots
        while slots.may_run and (job := slots.next(now)) is not None:
            if job.deadline is not None and (error := self._deadlines.rejection_at_start(job, job.deadline, now)) is not None:
                self._abort(job, error, now)
                self._has_changes = True
                continue
            self.cache.start(job.lease)
            self._count_lookup(job)
            self._effects.append(Grant(job))

    def __repr__(self) -> str:
        return f"<WorkerCore {self.node_id}{' draining' if self.is_draining else ''} {self.slots!r} {self.cache!r}>"


def _displacement_rank(job: Job) -> tuple[int, int]:
    return -(job.requested_priority or job.priority), job.number


def _number(holder: Holder) -> int:
    return holder.number
