"""Hold the accepted requests and load commands, and start, complete or reject them as models and slots become available."""

import itertools
from collections.abc import Callable

from roost.cluster.catalogue import Catalogue
from roost.cluster.errors import EngineFailed, HandedOver, Preempted, RoostError
from roost.cluster.memory.pools import Holding
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.worker.core.admission.deadlines import DeadlineAdmission
from roost.worker.core.agent_tasks import TaskTracker
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import CacheEffect, Cause, HoldReload, Lease, RejectLeases, Residency, Stage
from roost.worker.core.concurrency import concurrency_of
from roost.worker.core.effects import Grant, Preempt, Ready, Reject
from roost.worker.core.jobs import Holder, Job, Preload
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.waits import AgentWait
from roost.worker.core.outbox import CoreOutbox
from roost.worker.core.replicas import least_busy
from roost.worker.core.slots import Slots


class JobDispatcher:
    """Tracks the unfinished requests and load commands by their leases. Call `advance` after a change to the model cache or the slots.

    Unless `has_fixed_slots`, the number of slots follows the loaded models.
    """

    def __init__(  # noqa: PLR0913
        self,
        catalogue: Catalogue,
        cache: ModelCache,
        slots: Slots,
        deadlines: DeadlineAdmission,
        outbox: CoreOutbox,
        tasks: TaskTracker,
        *,
        has_fixed_slots: bool,
    ) -> None:
        self.is_draining = False  # no new request or load command is accepted
        self.numbers = itertools.count(1)  # the order of arrival
        self.holders: dict[Lease, Holder] = {}
        self.preloads: list[Preload] = []
        self._outdated: dict[Residency, Cause] = {}  # models that restart once their running requests have ended
        self._only_growing: set[Residency] = set()  # those of them that have no other cause than a larger cache
        self.would_grow: Callable[[Residency, float], bool] = lambda _residency, _now: True
        self._catalogue = catalogue
        self.cache = cache
        self.slots = slots
        self.deadlines = deadlines
        self.outbox = outbox
        self.tasks = tasks
        self._has_fixed_slots = has_fixed_slots

    def advance(self, now: float, effects: tuple[CacheEffect, ...] = ()) -> None:
        """After a state change, apply its `effects`, start the queued requests that can now run, and complete the ready load commands."""
        if effects:
            self.apply_cache_effects(effects)
        if self._outdated:
            self._restart_outdated(now)
        if self.preloads:
            self._complete_preloads(now)
        self.grant(now)
        if self.cache.has_replicas and self.slots.queue_depth:
            self._use_free_siblings(now)
        self.outbox.has_changes = True

    def _use_free_siblings(self, now: float) -> None:
        """Give the requests that wait for a replica's start or restart the free slots of its siblings."""
        for residency in [each for each in (*self.cache.waiting, *self.cache.resident) if each.leases and not each.is_serving]:
            self.start_on_siblings(residency, len(residency.leases), now)

    def start_on_siblings(self, residency: Residency, most: int, now: float) -> int:
        """Start up to `most` of a replica's queued requests in the free slots of the model's other replicas. Return how many."""
        siblings = [each for each in self.cache.serving(residency.model) if each.replica != residency.replica]
        moved = 0
        for job in self._movable(residency)[:most] if siblings else ():
            if not (free := [each for each in siblings if each.is_serving and self.slots.has_slot_for(each)]):
                break
            if large_enough := [each for each in free if each.can_hold(job.lease.need.required)]:
                self._move(job, least_busy(large_enough), now)
                self.grant(now)
                moved += 1
        return moved

    def move_to_siblings(self, residency: Residency, now: float) -> None:
        """Queue the requests of a replica that cannot start at the model's other replicas, if it has any."""
        for job in self._movable(residency):
            if serving := [each for each in self.cache.serving(residency.model) if each.replica != residency.replica]:
                self._move(job, least_busy(serving), now)

    def move_running(self, job: Job, target: Residency, now: float) -> None:
        """Put a running job in the queue of another replica. Raises EngineFailed if its model has crashed, or Preempted."""
        self._return_to_queue(job, now)
        self._move(job, target, now)
        self.advance(now)

    def _movable(self, residency: Residency) -> list[Job]:
        holders = [self.holders.get(lease) for lease in residency.leases if not lease.is_running]
        return sorted([each for each in holders if isinstance(each, Job) and not each.has_begun], key=arrival_order)

    def _move(self, job: Job, target: Residency, now: float) -> None:
        old = job.lease
        if old.is_running or old not in self.holders:  # an earlier move has let it start, or got it rejected
            return
        del self.holders[old]
        acquired = self.cache.acquire(target.replica, target.size_bytes, now, tenant=old.tenant, priority=old.priority, need=old.need)
        job.lease = acquired.lease
        self.holders[job.lease] = job
        self.queue_at(job, target, now)
        self.apply_cache_effects((*acquired.effects, *self.cache.release(old, now)))

    def queue_at(self, job: Job, target: Residency, now: float) -> None:
        """Move a queued job to the queue of another replica, on which it has taken a lease."""
        self.slots.release(job)
        job.replica = target.replica
        self.slots.admit(job, now, now - (job.waiting_since or job.accepted_at))

    def grant(self, now: float) -> None:
        """Start the queued requests that can run, and reject those among them that would miss their deadlines."""
        slots = self.slots
        while slots.may_run and (job := slots.next(now)) is not None:
            if job.deadline is not None and (error := self.deadlines.rejection_at_start(job, job.deadline, now)) is not None:
                self.abort(job, error, now)
                self.outbox.has_changes = True
                continue
            self.cache.start(job.lease)
            self.outbox.count_lookup(job)
            self.outbox.effects.append(Grant(job))
        if slots.background:
            self._preempt_background(now)

    def _preempt_background(self, now: float) -> None:
        """Stop the background requests whose memory or slot another request waits for, and return those queued behind it."""
        slots = self.slots
        queued = [each for each in self.holders.values() if isinstance(each, Job) and each.ticket is not None] if slots.queue_depth else []
        queued = [job for job in queued if not slots.waits.awaits_calls(job)]  # its restart may never come
        wanted = {job.lease.residency for job in queued if job.lease.residency.stage is Stage.READY}
        stoppable = [job for job in slots.background_running if job.is_preempted or not job.must_finish]
        for job in stoppable:
            residency = job.lease.residency
            if residency.is_draining or (residency.is_outdated and residency in wanted):
                self._preempt(job)
        # One at a time, since each frees a slot. The newest loses the least work.
        if wanted and not any(job.is_preempted for job in stoppable):
            # A job that waits for its model's KV cache gains nothing from a slot of another model.
            lacking_slots = {job.lease.residency for job in queued if slots.waits.may_start(job)} & wanted
            for job in reversed(stoppable):
                if job.lease.residency in wanted or any(slots.holds_slot_of(job, each) for each in lacking_slots):
                    self._preempt(job)
                    break
        if wanted:
            for job in [job for job in slots.background_queue if job.lease.residency in wanted]:
                if job.lease in self.holders:  # an earlier one's release may have rejected it
                    self.abort(job, Preempted(), now)

    def _preempt(self, job: Job) -> None:
        if not job.is_preempted:
            job.is_preempted = True
            self.outbox.effects.append(Preempt(job))

    def apply_cache_effects(self, effects: tuple[CacheEffect, ...]) -> None:
        """Pass the model cache's actions on to the caller, and turn its rejected leases into rejected requests and load commands."""
        for effect in effects:
            if isinstance(effect, RejectLeases):
                for holder in sorted((self.holders.pop(lease) for lease in effect.leases), key=arrival_order):
                    self.reject(holder, effect.error)
            elif isinstance(effect, HoldReload):
                preload = Preload(effect.lease.residency.model, 0.0, CacheResult.HIT, effect.lease, next(self.numbers))
                self.holders[effect.lease] = preload
                self.preloads.append(preload)
            else:
                self.outbox.effects.append(effect)
        if effects:
            self.count_slots()

    def count_slots(self) -> None:
        """Set the number of slots from the loaded models, unless it is fixed."""
        if not self._has_fixed_slots:
            self.slots.resize(concurrency_of(self.cache.resident, self._catalogue))

    def abort(self, holder: Holder, error: RoostError, now: float) -> None:
        """Fail an accepted request or model load command with `error`, and drop its reference to the model."""
        del self.holders[holder.lease]
        self.reject(holder, error)
        self.apply_cache_effects(self.cache.release(holder.lease, now))

    def reject(self, holder: Holder, error: RoostError) -> None:
        """Fail a request or load command that is no longer in `holders`."""
        if isinstance(holder, Job):
            if not isinstance(error, HandedOver | Preempted):
                self.outbox.count_lookup(holder)
            self.end_step(holder, holder.accepted_at, is_ok=False)
            self.slots.release(holder)
        else:
            self.preloads.remove(holder)
        self.outbox.effects.append(Reject(holder, error))

    def end_step(self, job: Job, now: float, *, is_ok: bool) -> None:
        """Record the end of a request in its conversation. Call this before its model may be evicted."""
        if job.conversation is None:
            return
        if job.will_be_resent:
            self.tasks.expect_resend(job.model, job.conversation, now)
        else:
            run_s = now - job.granted_at if is_ok and job.granted_at is not None else None
            self.tasks.end(job.model, job.conversation, now, run_s=run_s, calls_tool=job.calls_tool, tokens=job.tokens)

    def requeue(
        self,
        job: Job,
        now: float,
        *,
        lacks_cache: bool = False,
        needs_restart: bool = False,
        is_parked: bool = False,
        agent_wait: AgentWait | None = None,
    ) -> None:
        """Put a running job back in the queue, at its old place. Raises EngineFailed if its model has crashed, or Preempted.

        With `lacks_cache`, it waits until another job has freed some KV cache; see `CacheWaits.wait` for `needs_restart`.
        With `is_parked`, it waits until its model may restart. With `agent_wait`, it waits for other jobs' end.
        """
        self._return_to_queue(job, now)
        slots = self.slots
        if lacks_cache:
            slots.waits.wait(job, needs_restart=needs_restart)
        else:
            slots.waits.freed(job)
        if is_parked:
            slots.waits.parked[job] = None
        if agent_wait is not None:
            slots.waits.agents[job] = agent_wait
        self.advance(now)

    def _return_to_queue(self, job: Job, now: float) -> None:
        _check_running(job)
        if job.charged_s and job.granted_at is not None:
            self.slots.queue.settle(job, now - job.granted_at)
        self.cache.pause(job.lease)
        self.slots.requeue(job, now)

    def restart_for(self, job: Job, now: float, cause: Cause, *, is_for_cache: bool = False) -> None:
        """Put a running job back in the queue, and restart its model once the other running jobs have ended or paused. See `requeue`."""
        _check_running(job)
        job.can_reroute = False  # the next replica would restart for it too
        residency = job.lease.residency
        is_only_growing = is_for_cache and (residency in self._only_growing or not residency.is_outdated)
        residency.is_growing |= is_for_cache
        self.mark_outdated(residency, cause)
        if is_only_growing:
            self._only_growing.add(residency)
        self.requeue(job, now)

    def drop_parked(self, replica: Replica, now: float) -> None:
        """Return the background jobs that wait for a model's restart to their schedulers, so that they do not keep it in use."""
        for job in [each for each in self.slots.waits.parked if each.replica == replica]:
            self.abort(job, Preempted(), now)
            self.outbox.has_changes = True

    def restart_idle(self, residency: Residency, now: float, cause: Cause, need: CacheNeed, *, is_frugal: bool = False) -> None:
        """Restart a model that nobody is using."""
        self.advance(now, self.cache.restart_idle(residency, now, cause, need, is_frugal=is_frugal))

    def load_unasked(self, replica: Replica, holding: Holding, need: CacheNeed, cause: Cause, now: float) -> None:
        """Load a further replica for `need`, although no caller waits for it. Raises ModelTooLarge, NoCapacity."""
        acquired = self.cache.acquire(replica, holding.size_bytes, now, footprint=holding.footprint, need=need)
        acquired.lease.residency.load_cause = cause
        self.apply_cache_effects((HoldReload(acquired.lease), *acquired.effects))
        self.outbox.has_changes = True

    def retire(self, residency: Residency, cause: Cause, now: float) -> None:
        """Unload a replica once its running requests have ended. It stays if its siblings cannot take its queued ones."""
        residency.is_replaced = True
        self.mark_outdated(residency, cause)
        self.advance(now)

    def mark_outdated(self, residency: Residency, cause: Cause) -> None:
        """Start no more requests on a model, and restart it once its running requests have ended."""
        self._only_growing.discard(residency)
        if not residency.is_outdated:
            residency.is_outdated = True
            self._outdated[residency] = cause

    def _restart_outdated(self, now: float) -> None:
        """Restart each model that is outdated and has no running request, if a request or load command waits for it."""
        for residency in [each for each in self._outdated if not each.running]:
            cause = self._outdated.pop(residency)
            is_replaced = residency.is_replaced
            is_in_vain = residency in self._only_growing and not self.would_grow(residency, now)
            self._only_growing.discard(residency)
            if is_replaced:
                self.start_on_siblings(residency, len(residency.leases), now)
            residency.is_outdated = residency.is_growing = residency.is_replaced = False
            if is_replaced:
                if residency.stage is Stage.READY and not (residency.leases or residency.is_fixed):
                    self.apply_cache_effects(self.cache.unload(residency.replica, now, cause))
            elif is_in_vain:
                self.slots.mark_changed(residency.replica)
            elif residency.stage is Stage.READY and residency.leases:
                spec = self._catalogue.get(residency.model)
                self.apply_cache_effects(self.cache.restart(residency, now, cause))
                holding = Holding(spec.memory_bytes, spec.footprint)
                self.apply_cache_effects(self.cache.resize(residency.replica, holding, now, is_for_next=True))

    def _complete_preloads(self, now: float) -> None:
        ready = [each for each in self.preloads if each.lease.residency.stage is Stage.READY and not each.lease.residency.is_outdated]
        for preload in ready:
            self.preloads.remove(preload)
            del self.holders[preload.lease]
            if preload.is_pinned:
                self.apply_cache_effects(self.cache.pin(preload.lease, now))
            self.outbox.effects.append(Ready(preload))
            self.slots.mark_changed(preload.replica)  # it counts as used, so its eviction rank changes
            self.apply_cache_effects(self.cache.release(preload.lease, now))


def _check_running(job: Job) -> None:
    if job.lease.residency.stage is not Stage.READY:
        raise EngineFailed(job.model, "the model was lost", is_model_lost=True)
    if job.is_preempted:
        raise Preempted


def arrival_order(holder: Holder) -> int:
    """Return the sort key that puts requests and load commands in their order of arrival."""
    return holder.number
