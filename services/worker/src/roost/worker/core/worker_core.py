"""The worker's state machine: requests (jobs) from arrival to completion, and the models they need. No IO, clock or tasks.

The caller passes the current time to a method, then executes the actions from `effects()` in order. Requests go to `WorkerCore`,
load and unload commands to its `commands`, their results to its `lifecycle`, those of downloads to its `fetches`, and what requests
need of a KV cache to its `resizer`. Invariants:

- Each accepted job is granted a slot (allowed to run), rejected or cancelled, once for each time that it enters the queue.
- Every change to the reported state (the state that schedulers see) is followed by one `ReportChange` action.
- Only idle unloading, `review_turns` and `resizer.review` depend on time alone, and the caller polls for them.
"""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import HandedOver, Preempted, RoostError, WorkerDraining
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.models.tiers import StoredModel
from roost.cluster.names import BACKGROUND
from roost.cluster.worker_state import CacheResult, CatalogueModel, PromptCacheMiss
from roost.placement.queueing.fairness import NO_TENANT, Tenant
from roost.worker.core.admission.deadlines import DeadlineAdmission
from roost.worker.core.agent_tasks import PLAIN_STEP, SwapCost, TaskStep, TaskTracker
from roost.worker.core.cache.eviction import EVICTIONS
from roost.worker.core.cache.model_cache import PROTECT_S, Acquired, ModelCache
from roost.worker.core.cache.residency import Cause, Stage
from roost.worker.core.cache.statuses import Statuses
from roost.worker.core.concurrency import CPU_SLOTS
from roost.worker.core.dispatcher import JobDispatcher, arrival_order
from roost.worker.core.effects import LOAD_CHANGED, STATE_CHANGED, Effect, ExpectLoad, Grant
from roost.worker.core.fair.loads import FairLoads
from roost.worker.core.jobs import Holder, IncomingRequest, Job
from roost.worker.core.loading.commands import LoadCommands
from roost.worker.core.loading.fetches import ModelFetches
from roost.worker.core.loading.lifecycle import ModelLifecycle
from roost.worker.core.memory.options import NO_NEED, CacheNeed, ModelOptions
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import SizedModels
from roost.worker.core.memory.spare_process import SpareProcessPolicy
from roost.worker.core.outbox import CoreOutbox
from roost.worker.core.reporting.failures import ModelFailures
from roost.worker.core.reporting.outcomes import Outcomes
from roost.worker.core.slots import Slots
from roost.worker.core.time_estimates import TimeEstimates
from roost.worker.core.timings import MeasuredTimes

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
    protect_s: float = PROTECT_S  # see `ModelCache`


class WorkerCore:
    """Decides when a worker's requests run and which models it keeps in memory. Not thread-safe; times are monotonic seconds.

    `unmeasured_load_s` gives the engine's load time estimate for a model that was never loaded. `options_of` gives the ways in which a
    model can run, or None if its entry describes the only one.
    """

    def __init__(
        self,
        node_id: str,
        catalogue: Catalogue,
        capacity: Capacity,
        *,
        unmeasured_load_s: Callable[[ModelSpec], float],
        options_of: Callable[[str], ModelOptions | None] = lambda _: None,
    ) -> None:
        self.node_id = node_id
        self.catalogue = catalogue
        self.catalogue_version = 0  # grows whenever schedulers need the list of models again
        self._migrate_at = math.inf
        self._migrating_models: Counter[str] = Counter()  # models being unloaded with migration
        self.times = MeasuredTimes()
        self.outcomes = Outcomes()
        self.failures = ModelFailures()
        self.slots = Slots(
            capacity.slots or CPU_SLOTS,
            queue_capacity=capacity.queue_capacity,
            aging_s=capacity.aging_s,
            service_s=self.times.expected_service_s,
        )
        self.expected = TimeEstimates(catalogue, self.times, unmeasured_load_s)
        victims = EVICTIONS[capacity.eviction](self.expected.load_s, capacity.memory_bytes)
        self.tasks = TaskTracker(self._swap_cost)
        self.cache = ModelCache(
            capacity.memory_bytes,
            victims=victims,
            keeps=lambda name: name in catalogue and catalogue.get(name).is_kept,
            pools=capacity.pools,
            max_sleepers=capacity.max_sleepers,
            port_of=lambda name: catalogue.get(name).fixed_port if name in catalogue else 0,
            aging_s=capacity.aging_s,
            protect_s=capacity.protect_s,
            models=SizedModels(catalogue, options_of, self.expected.load_s),
            tasks_of=self.tasks.unfinished,
        )
        assert self.cache.sizer is not None  # noqa: S101 - it was given the models
        self.sizer = self.cache.sizer
        self._deadlines = DeadlineAdmission(self.slots, self.cache, self.times)
        self._outbox = CoreOutbox(self.outcomes)
        self._dispatcher = JobDispatcher(
            catalogue, self.cache, self.slots, self._deadlines, self._outbox, self.tasks, has_fixed_slots=capacity.slots > 0
        )
        self.resizer = ModelResizer(self.cache, self.sizer, self._dispatcher, self.slots.waits, self.expected.load_s)
        self.spare_process = SpareProcessPolicy(catalogue, self.cache)
        self.lifecycle = ModelLifecycle(self.cache, self._dispatcher, self.resizer, self.times, self.failures)
        self.fetches = ModelFetches(catalogue, self.cache, self._dispatcher, self.lifecycle, self._outbox)
        self.commands = LoadCommands(node_id, catalogue, self.cache, self._dispatcher, self.fetches, self.expected.load_s)
        self._expiry = self.commands.expiry
        self.tiers = self.fetches.tiers
        self.statuses = Statuses(catalogue, self.cache, self.slots, self.expected, self.tiers, self.tasks)

    # --- requests ---------------------------------------------------------------------------------

    def arrive(  # noqa: C901, PLR0913
        self,
        request: IncomingRequest,
        now: float,
        *,
        waited_s: float = 0.0,
        time_left_s: float = 0.0,
        max_tokens: int = 0,
        need: CacheNeed = NO_NEED,
        step: TaskStep = PLAIN_STEP,
    ) -> Job:
        """Accept a request: queue it, and start loading its model if needed.

        `waited_s` is the time already spent queued elsewhere, and `time_left_s` the time until its deadline (0.0: none). `need` sizes the
        load. Raises UnknownModel, WorkerDraining, NoCapacity, DeadlineImpossible, ModelTooLarge or Preempted, and reports that to the
        scheduler.
        """
        slots, cache, tenant = self.slots, self.cache, request.tenant
        priority, is_background = request.priority, request.is_background
        if is_background:  # it takes nothing from other tenants, and is never too late
            tenant, priority, time_left_s = None, BACKGROUND, 0.0
            self.statuses.report_protection()
        elif tenant is not None or cache.fair is not None:
            tenant = self._enable_fair_sharing(tenant)
        try:
            spec, adapter = self.catalogue.get(request.model), ""
            if spec.base:
                spec, adapter = self.catalogue.get(spec.base), spec.name
            self._check_queue(spec.name, adapter, tenant, now, is_background=is_background)
            deadline = self._deadlines.deadline_for(spec.name, max_tokens, time_left_s, waited_s, now) if time_left_s else None
            if deadline is not None:
                ahead = self.position(request, now, waited_s=waited_s)
                self._deadlines.check_arrival(spec.name, deadline, ahead, reversed(self._dispatcher.holders.values()), now)
            acquired = self._acquire(spec, adapter, request.spare_copies, tenant, priority, need, now)
        except RoostError:
            self.reject_decision(request.decision_id)
            raise
        found, lease = acquired.result, acquired.lease
        lease.need = need
        if priority:  # a lease on a download has none yet
            lease.priority, lease.is_use = priority, not is_background
        # A request that waited in the scheduler for this load counts as a join, not as a hit.
        result = _JOIN if found is _HIT and request.waited_for_load else found
        job = Job(
            spec.name,
            request.priority,
            now,
            result,
            lease,
            next(self._dispatcher.numbers),
            can_reroute=request.can_reroute and not is_background,
            adapter=adapter,
            caller=request.caller,
            is_background=is_background,
        )
        self._expiry.claim(job.model, job.caller, now)
        job.deadline = deadline
        if time_left_s and found is not _HIT:
            needed_s = self.expected.load_s(spec.name) + self.expected.service_s(spec.name)
            lease.residency.must_start_at = min(lease.residency.must_start_at, now + time_left_s - needed_s)
        if not is_background:
            owner = "" if request.tenant is None else request.tenant.name, job.caller
            job.conversation = self.tasks.begin(job.model, owner, step, job.priority, now - waited_s)
        self._dispatcher.holders[lease] = job
        self._outbox.record_outcome(request.decision_id, result)
        if acquired.effects:
            self._dispatcher.apply_cache_effects(acquired.effects)
        if tenant is not None:
            job.tenant, lease.tenant, job.requested_priority = tenant, tenant, request.requested_priority
            if not slots.has_slot_for(lease.residency):
                self._displace_for(job, now)
        self._start_or_queue(job, found, waited_s, now)
        return job

    def _check_queue(self, name: str, adapter: str, tenant: Tenant | None, now: float, *, is_background: bool) -> None:
        """Raise WorkerDraining, Preempted or NoCapacity unless the worker can take one more request."""
        slots = self.slots
        if self._dispatcher.is_draining:
            raise WorkerDraining(self.node_id)
        if is_background:
            if len(slots.background_queue) >= slots.queue_capacity or self.fetches.would_add_fetch(adapter or name):
                raise Preempted
        elif slots.is_full and slots.queue.over_share(tenant) is None and not self._starts_at_once(name, adapter):
            raise slots.queue_full_error(self._queue_space_in_s(now))

    def _acquire(  # noqa: PLR0913, PLR0917
        self, spec: ModelSpec, adapter: str, spare: tuple[str, ...], tenant: Tenant | None, priority: int, need: CacheNeed, now: float
    ) -> Acquired:
        """Take a lease on a model, or on the download that a request must wait for. Raises ModelTooLarge."""
        if adapter and self.fetches.must_fetch(adapter):
            return self.tiers.join(adapter, now)
        if self.fetches.must_fetch(spec.name):
            return self.fetches.join_fetch(spec, now)
        first_victims = spare and self.cache.evictable_of(spare)  # untrusted: only reorders idle models that are not kept
        return self.cache.acquire(
            spec.name, spec.memory_bytes, now, first_victims, spec.footprint, tenant=tenant, priority=priority, need=need
        )

    def _start_or_queue(self, job: Job, found: CacheResult, waited_s: float, now: float) -> None:
        outbox = self._outbox
        if found is _HIT:
            outbox.has_load_changes = True
        else:
            outbox.has_changes = True
            if job.lease not in self._dispatcher.holders:  # its load was rejected at once, so it must not stay queued
                return
        if found is _HIT and self.slots.try_start(job, now):
            self.cache.start(job.lease)
            outbox.count_lookup(job)
            outbox.effects.append(Grant(job))
            return
        if not (job.can_reroute or job.is_background):
            outbox.count_lookup(job)
        self.slots.admit(job, now, waited_s)
        self._dispatcher.grant(now)  # a job whose model is ready may bypass jobs that wait for a load

    def _starts_at_once(self, name: str, adapter: str) -> bool:
        """Return whether a new request needs no place in the queue, so that other models' backlogs cannot shut it out."""
        residency = self.cache.get(name)
        if residency is None or not residency.takes_new_requests or self.fetches.must_fetch(adapter or name):
            return False
        return self.slots.has_slot_for(residency) and not self.slots.waits.is_awaited(name)

    def reject_decision(self, decision_id: str) -> None:
        """Queue a notice to the scheduler that a request was rejected on arrival.

        The scheduler then frees the capacity that it reserved for the request on this worker.
        """
        self._outbox.record_outcome(decision_id, _REFUSED)
        self._outbox.has_changes = True

    def report_cache_miss(self, job: Job, decision_id: str, miss: PromptCacheMiss) -> None:
        """Queue a notice to the scheduler of why a request computed tokens again."""
        self._outbox.record_outcome(decision_id, job.cache_result, miss)
        self._outbox.has_changes = True

    def release(self, holder: Holder, now: float, *, is_ok: bool = False) -> None:
        """Clean up after a request or a model load command ends, so that its slot is free and its model can be evicted. Idempotent.

        A request that is still queued leaves the queue. Only successful requests (`is_ok`) update the service time estimate.
        """
        if self._dispatcher.holders.pop(holder.lease, None) is None:
            return
        if isinstance(holder, Job):
            if is_ok and holder.granted_at is not None:
                if not holder.is_background or now >= holder.lease.residency.recent_until:  # other requests may be much shorter
                    self.times.served(holder.model, now - holder.granted_at)
                if holder.deadline is not None:
                    self._deadlines.record(holder, holder.deadline, now - holder.granted_at)
                self.failures.served(holder.model)
                if holder.adapter:
                    self.failures.served(holder.adapter)
            self._outbox.count_lookup(holder)
            self._dispatcher.end_step(holder, now, is_ok=is_ok)
            self._expiry.renew(holder.model, holder.caller, now)
            if holder.charged_s and holder.granted_at is not None:
                self.slots.queue.settle(holder, now - holder.granted_at)
            self.slots.release(holder)
        else:
            self._dispatcher.preloads.remove(holder)
        self._dispatcher.apply_cache_effects(self.cache.release(holder.lease, now))
        self._dispatcher.advance(now)

    def restart_for(self, job: Job, now: float, cause: Cause) -> None:
        """Restart a model's server before the request `job` runs.

        The request returns to the queue, and the restart waits for the model's other running requests. Raises EngineFailed if the model has
        crashed, or Preempted.
        """
        self._dispatcher.restart_for(job, now, cause)

    def reroute(self, name: str, requests: int, now: float) -> int:
        """Send up to `requests` of the model's queued requests back to their clients to try other workers, from the head of the queue.

        Return how many were re-routed. Raises UnknownModel.
        """
        name = self.catalogue.get(name).name
        jobs = [job for job in self._dispatcher.holders.values() if isinstance(job, Job) and job.model == name]
        waiting = [job for job in jobs if job.granted_at is None and job.can_reroute]
        rerouted = sorted(waiting, key=lambda job: (self.slots.ahead(job, now), job.number))[:requests]
        for job in rerouted:
            self._dispatcher.abort(job, HandedOver(self.node_id), now)
        if rerouted:
            self._dispatcher.advance(now)
        return len(rerouted)

    def review_turns(self, now: float) -> None:
        """Start the loads that waited for an agent which has not returned, or whose turn is over."""
        if self.cache.has_waiting:
            self._dispatcher.apply_cache_effects(self.cache.replan(now))
            self._dispatcher.advance(now)

    def expect_load(self, name: str) -> None:
        """Pass on a scheduler's notice that the model is to be loaded next. Raises UnknownModel."""
        spec = self.catalogue.get(name)
        self._outbox.effects.append(ExpectLoad(spec.base or spec.name))

    # --- draining and migration ---

    def drain(self, *, resume: bool, until: float = math.inf) -> int:
        """Stop accepting requests, or accept them again if `resume`. Return the number of unfinished requests.

        Requests that are still running at time `until` migrate to other workers.
        """
        self._dispatcher.is_draining = not resume
        self._migrate_at = math.inf if resume else until
        self._outbox.has_changes = True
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

    def catalogue_changed(self) -> None:
        """Have the next report carry the list of models."""
        self.catalogue_version += 1
        self._outbox.has_changes = True

    # --- LoRA adapters ---

    def set_adapters(self, adapters: Mapping[str, StoredModel | None]) -> None:
        """Record which LoRA adapters are loaded, by name, for reporting to schedulers. A None value marks an adapter as unloaded."""
        for name, stored in adapters.items():
            self.tiers.set_in_memory(name, stored)
        self._outbox.has_changes = True

    def wanted_adapters(self) -> list[str]:
        """Return the names of the LoRA adapters that unfinished requests and load commands need, oldest first."""
        return [holder.adapter for holder in sorted(self._dispatcher.holders.values(), key=arrival_order) if holder.adapter]

    # --- queries ---

    @property
    def is_draining(self) -> bool:
        return self._dispatcher.is_draining

    @property
    def loads(self) -> int:
        return self.lifecycle.loads

    @property
    def evictions(self) -> int:
        return self.lifecycle.evictions

    def effects(self) -> list[Effect]:
        """Return and clear the pending actions for the caller to execute, such as loading a model. Any `ReportChange` comes last."""
        outbox = self._outbox
        taken = outbox.effects
        if outbox.has_changes or self.failures.has_changed:
            taken.append(STATE_CHANGED)
        elif outbox.has_load_changes:
            taken.append(LOAD_CHANGED)
        elif not taken:
            return []
        outbox.has_changes = outbox.has_load_changes = self.failures.has_changed = False
        outbox.effects = []
        return taken

    def add_outcome_buffer(self) -> Outcomes:
        """Create a buffer of request results (model cache hit, miss or rejection) to report to a scheduler. Each scheduler has its own."""
        buffer = Outcomes()
        self._outbox.outcome_buffers.append(buffer)
        return buffer

    def position(self, request: IncomingRequest, now: float, *, waited_s: float = 0.0) -> int:
        """Count the queued jobs that would run before this request if it arrived now."""
        return self.slots.position(request.requested_priority or request.priority, now, waited_s, request.tenant)

    def catalogue_models(self) -> tuple[CatalogueModel, ...]:
        """Return the worker's configured models for reporting to schedulers: sorted by name, with expected load times."""
        return self.catalogue.with_groups(tuple(self.reported_models()))

    def reported_models(self) -> Iterator[CatalogueModel]:
        """Yield `catalogue_models` one at a time, without the groups."""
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
        name = self.slots.queue.over_share(job.tenant) if self.slots.is_full and job.lease in self._dispatcher.holders else None
        if name is None:
            return
        queued = [each for each in self._dispatcher.holders.values() if isinstance(each, Job) and each.ticket is not None]
        last = max([each for each in queued if (each.tenant or NO_TENANT).name == name], key=_displacement_rank)
        self._dispatcher.abort(last, self.slots.queue_full_error(self._queue_space_in_s(now)), now)
        self._outbox.has_changes = True

    # --- internals ---

    def _swap_cost(self, name: str, tokens: int) -> SwapCost:
        return SwapCost(self.expected.reload_s(name, self.cache.get(name)), self.expected.lost_prefill_s(name, tokens))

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

    def __repr__(self) -> str:
        return f"<WorkerCore {self.node_id}{' draining' if self._dispatcher.is_draining else ''} {self.slots!r} {self.cache!r}>"


def _displacement_rank(job: Job) -> tuple[bool, int, int]:
    return not job.has_output, -(job.requested_priority or job.priority), job.number
