"""The worker's queue of jobs (accepted requests). Tenants share the slots by weighted fair queueing, and so do each tenant's models.

A tenant's usage is the slot time of its jobs. A job is charged its expected duration when it leaves the queue, and the charge is corrected
when it ends. Usage is forgotten whenever the queue is empty, because time on an uncontended worker delays no other tenant.

Until the first job with a tenant arrives, there is only one, and no accounts of tenants are kept.
"""

from collections.abc import Callable

from roost.cluster.decision import NO_TENANT, Tenant
from roost.cluster.errors import NoCapacity
from roost.cluster.names import PRIORITIES
from roost.cluster.replica import Replica
from roost.scheduler.queueing.fairness import FairShareKey, QueueHead, Shares, served_meanwhile
from roost.scheduler.queueing.priority_queue import RETRY_AFTER_S, PriorityQueue
from roost.worker.core.jobs import Job


class ModelQueues:
    """A priority queue for each model. The highest priority goes first, and then the model that has had the least slot time.

    `service_s` returns a model's expected request duration.
    """

    def __init__(self, capacity: int, aging_s: float, service_s: Callable[[str], float]) -> None:
        self._capacity = capacity
        self._aging_s = aging_s
        self._service_s = service_s
        self._queues: dict[Replica, PriorityQueue[Job]] = {}  # empty ones are removed
        self._shares = Shares()
        self._depths = [0] * PRIORITIES
        self._count = 0

    def push(self, job: Job, now: float, waited_s: float) -> None:
        """Queue a job that has already waited `waited_s` elsewhere, and give it its ticket. Raises NoCapacity."""
        if self._count >= self._capacity:
            raise NoCapacity(f"{self._capacity} requests are waiting and the queue is full", RETRY_AFTER_S)
        queue = self._queues.get(job.replica)
        if queue is None:
            queue = self._queues[job.replica] = PriorityQueue(capacity=self._capacity, aging_s=self._aging_s)
        job.waiting_since = now - waited_s
        job.ticket = queue.push(job, _priority_of(job), now, waited_s)
        self._depths[_priority_of(job)] += 1
        self._count += 1

    def pop(self, now: float, can_run: Callable[[Job], bool]) -> Job | None:
        """Remove and return the next job for which `can_run` holds, or None."""
        for replica in list(self._queues) if len(self._queues) < 2 else [job.replica for job in self._firsts(now)]:
            job = self._queues[replica].pop(now, can_run)
            if job is not None:
                self._shares.charge(Tenant(str(replica)), self._service_s(replica.model), now)
                self._count_removed(job)
                return job
        return None

    def first(self, now: float) -> Job | None:
        """Return the next job without removing it."""
        return next(iter(self._firsts(now)), None)

    def remove(self, job: Job) -> bool:
        """Remove a job. Return False if it was not queued."""
        queue = self._queues.get(job.replica)
        if queue is None or job.ticket is None or not queue.remove(job.ticket):
            return False
        self._count_removed(job)
        return True

    def ahead_of(self, replica: Replica, priority: int, now: float, waited_s: float) -> int:
        """Count the jobs that are expected to run before a new one."""
        queue = self._queues.get(replica)
        ahead = 0 if queue is None else queue.ahead_of(priority, now, waited_s)
        return self._with_other_models(ahead, replica, priority, now, waited_s)

    def position(self, job: Job, now: float) -> int:
        """Count the jobs that are expected to run before a queued one."""
        ahead = 0 if job.ticket is None else self._queues[job.replica].position(job.ticket, now)
        return self._with_other_models(ahead, job.replica, _priority_of(job), now, now - job.waiting_since)

    def depth_by_priority(self) -> tuple[int, ...]:
        return tuple(self._depths)

    def __len__(self) -> int:
        return self._count

    def _with_other_models(self, ahead: int, replica: Replica, priority: int, now: float, waited_s: float) -> int:
        """Add the other models' jobs of a higher priority, and one of each for every turn of `replica`."""
        others = 0
        for other, queue in self._queues.items():
            if other != replica:
                more_urgent = sum(queue.depth_by_priority()[priority + 1 :])
                others += min(queue.ahead_of(priority, now, waited_s), more_urgent + ahead + 1)
        return ahead + others

    def _firsts(self, now: float) -> list[Job]:
        """Return each model's next job, in the order in which they go."""
        firsts = [first[1] for queue in self._queues.values() if (first := queue.first(now)) is not None]
        firsts.sort(key=lambda job: job.number)
        heads = [QueueHead(str(job.replica), _priority_of(job), job.waiting_since) for job in firsts]
        return [firsts[at] for at in self._shares.in_turns(heads, now, aging_s=self._aging_s)]

    def _count_removed(self, job: Job) -> None:
        self._depths[_priority_of(job)] -= 1
        self._count -= 1
        if not self._queues[job.replica]:
            del self._queues[job.replica]
        if not self._count:
            self._shares = Shares()


def _priority_of(job: Job) -> int:
    return job.requested_priority or job.priority


class TenantJobs:
    """One tenant's queued requests, and the tenant's latest fair-share weight."""

    def __init__(self, tenant: Tenant, jobs: ModelQueues) -> None:
        self.tenant = tenant
        self.jobs = jobs


class FairJobQueue:
    """A request queue with weighted fair queueing between tenants.

    `service_s` returns a model's expected request duration in seconds. Requests without a tenant count as one tenant of weight 1.
    """

    def __init__(self, capacity: int, aging_s: float, service_s: Callable[[str], float]) -> None:
        self.depth = 0  # queued jobs; read-only
        self._capacity = capacity
        self._aging_s = aging_s
        self._service_s = service_s
        self._unnamed = TenantJobs(NO_TENANT, ModelQueues(capacity, aging_s, service_s))
        self._tenants = {"": self._unnamed}  # a named tenant is listed only while it has queued jobs
        self._shares = Shares()
        self._has_tenants = False
        self._depths = [0] * PRIORITIES  # by capped priority; kept only with tenants

    def push(self, job: Job, now: float, waited_s: float) -> None:
        """Queue a job that has already waited `waited_s` elsewhere. Raises NoCapacity if its tenant alone fills the queue."""
        own, tenant = self._unnamed, job.tenant
        if tenant is not None:
            if not self._has_tenants:
                self._has_tenants, self._depths = True, list(own.jobs.depth_by_priority())
            if tenant.name not in self._tenants:
                self._tenants[tenant.name] = TenantJobs(tenant, ModelQueues(self._capacity, self._aging_s, self._service_s))
            own = self._tenants[tenant.name]
            own.tenant = tenant
        own.jobs.push(job, now, waited_s)
        self.depth += 1
        if self._has_tenants:
            self._depths[job.priority] += 1

    def pop(self, now: float, can_run: Callable[[Job], bool]) -> Job | None:
        """Remove and return the next job for which `can_run` holds, or None. Charge its tenant for the job's expected duration."""
        if not self._has_tenants:
            job = self._unnamed.jobs.pop(now, can_run)
            if job is not None:
                job.ticket = None
                self.depth -= 1
            return job
        for _, name in sorted(self._tenant_keys(now)):
            job = self._tenants[name].jobs.pop(now, can_run)
            if job is not None:
                job.charged_s = self._service_s(job.model)
                self._shares.charge(job.tenant or NO_TENANT, job.charged_s, now)
                self._count_removed(job, name)
                return job
        return None

    def remove(self, job: Job) -> bool:
        """Remove a job without charging its tenant. Return False if it was not queued."""
        name = _tenant_name(job)
        if job.ticket is None or not self._tenants[name].jobs.remove(job):
            return False
        self._count_removed(job, name)
        return True

    def settle(self, job: Job, held_s: float) -> None:
        """Correct a tenant's fair-share usage when a request ends: replace the estimated run time by the actual `held_s` seconds."""
        self._shares.correct(job.tenant or NO_TENANT, held_s - job.charged_s)
        job.charged_s = 0.0

    def over_share(self, tenant: Tenant | None) -> str | None:
        """When the queue is full, choose the tenant that loses a queued request to make space for a new request of `tenant`.

        Return the name of the tenant with the most queued requests per weight, or None if `tenant` itself would then have the most.
        """
        if tenant is None and not self._has_tenants:
            return None
        tenant = tenant or NO_TENANT
        own = self._tenants.get(tenant.name)
        wanted = (1 if own is None else len(own.jobs) + 1) / tenant.weight
        others = [(len(each.jobs) / each.tenant.weight, name) for name, each in self._tenants.items() if each is not own]
        most, name = max(others, default=(0.0, ""))
        return name if most > wanted else None

    def ahead_of(self, tenant: Tenant | None, replica: Replica, priority: int, now: float, waited_s: float) -> int:
        """Count the queued jobs expected to run before a new job of this tenant and priority, which has waited `waited_s` elsewhere."""
        if tenant is None and not self._has_tenants:
            return self._unnamed.jobs.ahead_of(replica, priority, now, waited_s)
        tenant = tenant or NO_TENANT
        own = self._tenants.get(tenant.name)
        return self._with_other_tenants(0 if own is None else own.jobs.ahead_of(replica, priority, now, waited_s), tenant)

    def position(self, job: Job, now: float) -> int:
        """Count the queued jobs expected to run before `job`. Return 0 if it is not queued."""
        if job.ticket is None:
            return 0
        ahead = self._tenants[_tenant_name(job)].jobs.position(job, now)
        return self._with_other_tenants(ahead, job.tenant or NO_TENANT) if self._has_tenants else ahead

    def depth_by_priority(self) -> tuple[int, ...]:
        """Count the queued requests at each priority, 0-9. A request above its tenant's priority limit counts at that limit."""
        if self._has_tenants or not self.depth:
            return tuple(self._depths)
        return self._unnamed.jobs.depth_by_priority()

    def _tenant_keys(self, now: float) -> list[tuple[FairShareKey, str]]:
        """Return the fair-share sort key and the name of each tenant that has queued jobs."""
        candidates = []
        for name, each in self._tenants.items():
            if (job := each.jobs.first(now)) is not None:
                candidates.append((self._shares.sort_key(name, job.priority, job.accepted_at, now, aging_s=self._aging_s), name))
        return candidates

    def _with_other_tenants(self, ahead: int, tenant: Tenant) -> int:
        others = [(each.tenant, len(each.jobs)) for name, each in self._tenants.items() if name != tenant.name]
        return ahead + served_meanwhile(ahead + 1, tenant, others)

    def _count_removed(self, job: Job, name: str) -> None:
        job.ticket = None
        self.depth -= 1
        if self._has_tenants:
            self._depths[job.priority] -= 1
            if name and not self._tenants[name].jobs:
                del self._tenants[name]
            if not self.depth:
                self._shares = Shares()


def _tenant_name(job: Job) -> str:
    return "" if job.tenant is None else job.tenant.name
