"""Accept or reject an arriving request, take its lease on a model, and start or queue it. No IO, clock or tasks."""

from collections.abc import Callable

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.decision import NO_TENANT, Tenant
from roost.cluster.errors import Preempted, RoostError, WorkerDraining
from roost.cluster.names import BACKGROUND
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.worker.core.agent_tasks import TaskStep
from roost.worker.core.cache.residency import Stage
from roost.worker.core.cache.statuses import Statuses
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.effects import Grant
from roost.worker.core.fair.loads import FairLoads
from roost.worker.core.jobs import IncomingRequest, Job
from roost.worker.core.loading.expiry import ModelExpiry
from roost.worker.core.loading.fetches import ModelFetches
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.time_estimates import TimeEstimates
from roost.worker.core.timings import MeasuredTimes

# Cached because enum member lookup is slow and every request uses these.
_HIT, _JOIN = CacheResult.HIT, CacheResult.JOIN


class JobArrivals:
    """Turns requests into the jobs of a `JobDispatcher`."""

    def __init__(  # noqa: PLR0913, PLR0917
        self,
        node_id: str,
        catalogue: Catalogue,
        dispatcher: JobDispatcher,
        fetches: ModelFetches,
        expiry: ModelExpiry,
        statuses: Statuses,
        expected: TimeEstimates,
        times: MeasuredTimes,
    ) -> None:
        self._node_id = node_id
        self._catalogue = catalogue
        self._dispatcher = dispatcher
        self._cache = dispatcher.cache
        self._slots = dispatcher.slots
        self._deadlines = dispatcher.deadlines
        self._outbox = dispatcher.outbox
        self._tasks = dispatcher.tasks
        self._fetches = fetches
        self._expiry = expiry
        self._statuses = statuses
        self._expected = expected
        self._times = times

    def arrive(  # noqa: C901, PLR0913, PLR0917
        self,
        request: IncomingRequest,
        now: float,
        waited_s: float,
        time_left_s: float,
        max_tokens: int,
        need: CacheNeed,
        step: TaskStep,
        choose_replica: Callable[[ModelSpec], Replica] | None = None,
    ) -> Job:
        """Accept a request: queue it, and start loading its model if needed.

        `waited_s` is the time already spent queued elsewhere, and `time_left_s` the time until its deadline (0.0: none). `need` sizes the
        load. Raises UnknownModel, WorkerDraining, NoCapacity, DeadlineImpossible, ModelTooLarge or Preempted, and reports that to the
        scheduler. Without `choose_replica`, it goes to the model's first replica.
        """
        slots, cache, tenant = self._slots, self._cache, request.tenant
        priority, is_background = request.priority, request.is_background
        if is_background:  # it takes nothing from other tenants, and is never too late
            tenant, priority, time_left_s = None, BACKGROUND, 0.0
            self._statuses.report_protection()
        elif tenant is not None or cache.fair is not None:
            tenant = self._enable_fair_sharing(tenant)
        try:
            spec, adapter = self._catalogue.get(request.model), ""
            if spec.base:
                spec, adapter = self._catalogue.get(spec.base), spec.name
            replica = Replica(spec.name)
            if choose_replica is not None and not self._fetches.must_fetch(adapter or spec.name):
                replica = choose_replica(spec)
            self._check_queue(replica, adapter, tenant, now, is_background=is_background)
            deadline = self._deadlines.deadline_for(spec.name, max_tokens, time_left_s, waited_s, now) if time_left_s else None
            if deadline is not None:
                ahead = slots.queue.ahead_of(request.tenant, replica, request.requested_priority or request.priority, now, waited_s)
                self._deadlines.check_arrival(replica, deadline, ahead, reversed(self._dispatcher.holders.values()), now)
            # The request's list is untrusted, so it only reorders idle models that are not kept.
            first_victims = request.spare_copies and cache.evictable_of(request.spare_copies)
            acquired = self._fetches.acquire(
                spec, now, first_victims, replica, adapter=adapter, tenant=tenant, priority=priority, need=need
            )
        except RoostError:
            self._outbox.record_rejection(request.decision_id)
            raise
        found, lease = acquired.result, acquired.lease
        lease.need = need
        if priority:  # a lease on a download has none yet
            lease.priority, lease.is_use = priority, not is_background
        # A request that waited in the scheduler for this load counts as a join, not as a hit.
        result = _JOIN if found is _HIT and request.waited_for_load else found
        job = Job(
            replica,
            request.priority,
            now,
            result,
            lease,
            next(self._dispatcher.numbers),
            can_reroute=request.can_reroute and not is_background,
            adapter=adapter,
            caller=request.caller,
            is_background=is_background,
            turn_of=request.tenant or NO_TENANT,
        )
        self._expiry.claim(job.model, job.caller, now)
        job.deadline = deadline
        if time_left_s and found is not _HIT:
            needed_s = self._expected.load_s(spec.name) + self._expected.service_s(spec.name)
            lease.residency.must_start_at = min(lease.residency.must_start_at, now + time_left_s - needed_s)
        if not is_background:
            owner = "" if request.tenant is None else request.tenant.name, job.caller
            job.conversation = self._tasks.begin(job.model, owner, step, job.priority, now - waited_s)
            self._statuses.overlaps.arrived(job.model, self._statuses.requests_of(job.model), now - waited_s, now)
        self._dispatcher.holders[lease] = job
        job.decision_id = request.decision_id
        self._outbox.record_outcome(request.decision_id, result)
        if acquired.effects:
            self._dispatcher.apply_cache_effects(acquired.effects)
        if tenant is not None:
            job.tenant, lease.tenant, job.requested_priority = tenant, tenant, request.requested_priority
            if not slots.has_slot_for(lease.residency):
                self._displace_for(job, now)
        self._start_or_queue(job, found, waited_s, now)
        return job

    def _check_queue(self, replica: Replica, adapter: str, tenant: Tenant | None, now: float, *, is_background: bool) -> None:
        """Raise WorkerDraining, Preempted or NoCapacity unless the worker can take one more request."""
        slots = self._slots
        if self._dispatcher.is_draining:
            raise WorkerDraining(self._node_id)
        if is_background:
            if len(slots.background_queue) >= slots.queue_capacity or self._fetches.would_add_fetch(adapter or replica.model):
                raise Preempted
        elif slots.is_full and slots.queue.over_share(tenant) is None and not self._starts_at_once(replica, adapter):
            raise slots.queue_full_error(self._queue_space_in_s(now))

    def _start_or_queue(self, job: Job, found: CacheResult, waited_s: float, now: float) -> None:
        outbox = self._outbox
        if found is _HIT:
            outbox.has_load_changes = True
        else:
            outbox.has_changes = True
            if job.lease not in self._dispatcher.holders:  # its load was rejected at once, so it must not stay queued
                return
        if found is _HIT and self._slots.try_start(job, now):
            self._cache.start(job.lease)
            outbox.count_lookup(job)
            outbox.effects.append(Grant(job))
            return
        if not (job.can_reroute or job.is_background):
            outbox.count_lookup(job)
        self._slots.admit(job, now, waited_s)
        self._dispatcher.grant(now)  # a job whose model is ready may bypass jobs that wait for a load

    def _starts_at_once(self, replica: Replica, adapter: str) -> bool:
        """Return whether a new request needs no place in the queue, so that other models' backlogs cannot shut it out."""
        residency = self._cache.get(replica)
        if residency is None or not residency.takes_new_requests or self._fetches.must_fetch(adapter or replica.model):
            return False
        return self._slots.has_slot_for(residency) and not self._slots.waits.is_awaited(replica)

    def position(self, request: IncomingRequest, now: float, *, waited_s: float = 0.0) -> int:
        """Count the queued jobs that would run before this request if it arrived now."""
        model = self._catalogue.resolve_alias(request.model)
        if model in self._catalogue:
            model = self._catalogue.get(model).base or model
        return self._slots.queue.ahead_of(request.tenant, Replica(model), request.requested_priority or request.priority, now, waited_s)

    def _enable_fair_sharing(self, tenant: Tenant | None) -> Tenant:
        """Turn on fair sharing of model memory between tenants, if it is not on yet.

        Return `tenant`, or the default tenant if it is None.
        """
        if self._cache.fair is None:
            self._cache.share_fairly(FairLoads(self._cache.budget, self._expected.start_s))
        return tenant or NO_TENANT

    def _displace_for(self, job: Job, now: float) -> None:
        """If the queue is full, make space for the new request `job` by rejecting a request of the tenant furthest over its fair share."""
        name = self._slots.queue.over_share(job.tenant) if self._slots.is_full and job.lease in self._dispatcher.holders else None
        if name is None:
            return
        queued = [each for each in self._dispatcher.holders.values() if isinstance(each, Job) and each.ticket is not None]
        last = max([each for each in queued if (each.tenant or NO_TENANT).name == name], key=_displacement_rank)
        self._dispatcher.abort(last, self._slots.queue_full_error(self._queue_space_in_s(now)), now)
        self._outbox.has_changes = True

    def _queue_space_in_s(self, now: float) -> float:
        """Estimate the seconds until the queue has space: until a slot frees up or, if none is busy, the first load finishes."""
        if self._slots.busy:
            return self._times.mean_service_s() / self._slots.busy
        loads = [
            residency.load_started_at + self._expected.load_s(residency.model) - now
            for residency in self._cache.resident
            if residency.stage is Stage.LOADING
        ]
        return min(loads, default=self._times.mean_service_s())


def _displacement_rank(job: Job) -> tuple[bool, int, int]:
    return not job.has_output, -(job.requested_priority or job.priority), job.number
