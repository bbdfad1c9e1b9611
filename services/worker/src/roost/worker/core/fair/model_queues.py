"""One tenant's queued jobs on a worker. Its models share the slots by fair queueing, so that an upload does not hold up a chat."""

from collections.abc import Callable

from roost.cluster.errors import NoCapacity
from roost.cluster.names import PRIORITIES
from roost.cluster.replica import Replica
from roost.cluster.request import Tenant
from roost.placement.queueing.fairness import QueueHead, Shares
from roost.placement.queueing.priority_queue import RETRY_AFTER_S, PriorityQueue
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
