"""The worker's execution slots and the bounded queue in front of them.

The queue is ordered by priority, and a job (an accepted request) gains one level for every `aging_s` that it waits. Tenants take turns by
weighted fair queueing, and so do each tenant's models.
At most `slots` jobs run. A job runs only if its model is ready and below its concurrency limit. A job whose model
is loading or at its limit does not block other jobs.

Background jobs have a queue of their own, and get the slots that no other job can use. Counts include them unless they say otherwise.
"""

from collections.abc import Callable

from roost.cluster.errors import NoCapacity
from roost.cluster.plurals import count_text
from roost.cluster.replica import Replica
from roost.scheduler.queueing.fairness import TenantTurns
from roost.worker.core.cache.residency import Residency
from roost.worker.core.concurrency import MAX_SLOTS, Concurrency
from roost.worker.core.fair.job_queue import FairJobQueue
from roost.worker.core.jobs import Job
from roost.worker.core.memory.waits import CacheWaits

MIN_RETRY_S = 0.1
MAX_RETRY_S = 60.0


class Slots:
    """Limits how many requests a worker runs at once, and queues the rest.

    A free slot goes to the next queued request whose model can run it. The caller must then call `ModelCache.start` for that request. The
    callback `service_s` estimates a model's request duration in seconds, for fair queueing between tenants.
    """

    def __init__(self, slots: int, *, queue_capacity: int, aging_s: float, service_s: Callable[[str], float] = lambda _: 1.0) -> None:
        self.slots = slots
        self.queue_capacity = queue_capacity
        self.busy = 0
        self.queue = FairJobQueue(queue_capacity + MAX_SLOTS, aging_s, service_s)  # running jobs may return to a full queue
        self.waits = CacheWaits()
        self.background_queue: dict[Job, None] = {}  # by arrival
        self.background_running: dict[Job, None] = {}  # by start
        self.background: dict[Replica, tuple[int, int]] = {}  # the running and queued background jobs of each model that has any
        self._background_turns = TenantTurns()
        self._cpu_slots = self._cpu_busy = 0
        self._cpu_models: frozenset[Replica] = frozenset()
        self._queued: dict[Replica, int] = {}
        self._running: dict[Replica, int] = {}
        self._started_at: dict[Replica, float] = {}  # of each running model's latest job
        self._changed: dict[Replica, None] = {}

    def resize(self, concurrency: Concurrency) -> None:
        """Change the number of slots. Running jobs continue, even if there are now fewer slots than jobs."""
        self.slots, self._cpu_slots, self._cpu_models = concurrency
        self._cpu_busy = sum([running for replica, running in self._running.items() if replica in self._cpu_models])

    @property
    def queue_depth(self) -> int:
        """The number of queued jobs, without background jobs."""
        return self.queue.depth

    @property
    def foreground_busy(self) -> int:
        """The number of running jobs, without background jobs."""
        return self.busy - len(self.background_running)

    @property
    def unfinished(self) -> int:
        """The number of running and queued jobs."""
        return self.busy + self.queue.depth + len(self.background_queue)

    def mark_changed(self, replica: Replica) -> None:
        """Have `take_changed` return a model whose running jobs have got further."""
        self._changed[replica] = None

    def take_changed(self) -> list[Replica]:
        """Return the models whose running or queued jobs have changed since the last call."""
        if not self._changed:
            return []
        changed = list(self._changed.keys())
        self._changed.clear()
        return changed

    def queued(self, replica: Replica) -> int:
        return self._queued.get(replica, 0)

    def running(self, replica: Replica) -> int:
        return self._running.get(replica, 0)

    def foreground(self, replica: Replica) -> tuple[int, int]:
        """Count the model's running and queued jobs, without background jobs."""
        running, queued = self.background.get(replica, (0, 0))
        return self._running.get(replica, 0) - running, self._queued.get(replica, 0) - queued

    @property
    def is_full(self) -> bool:
        """Whether the queue is at capacity."""
        return self.queue.depth >= self.queue_capacity

    @property
    def may_run(self) -> bool:
        """Whether a slot is free and a job is queued."""
        return self.busy < self.slots and (self.queue.depth > 0 or bool(self.background_queue))

    def queue_full_error(self, expected_s: float) -> NoCapacity:
        """Build the queue-full error. `expected_s` is the expected time until the queue has space, and sets the retry delay."""
        retry_s = min(MAX_RETRY_S, max(MIN_RETRY_S, expected_s))
        return NoCapacity(f"the queue is full: {self.queue_capacity} requests wait for {count_text(self.slots, 'slot')}", retry_s)

    def admit(self, job: Job, now: float, waited_s: float = 0.0) -> None:
        """Queue a request. `waited_s`, its earlier wait in other queues, counts towards priority aging. Check `is_full` first."""
        if job.is_background:
            self.background_queue[job] = None
            self._count_background(job, 0, 1)
        else:
            self.queue.push(job, now, waited_s)
        self._queued[job.replica] = self._queued.get(job.replica, 0) + 1
        self._changed[job.replica] = None

    def requeue(self, job: Job, now: float) -> None:
        """Move a running job back to the queue, where it counts as having waited since its arrival."""
        self._stop(job)
        job.granted_at = None
        self.admit(job, now, now - job.accepted_at)

    def has_slot_for(self, residency: Residency) -> bool:
        """Return whether a request for this model could start now."""
        is_cpu_busy = residency.replica in self._cpu_models and self._cpu_busy >= self._cpu_slots
        return self.busy < self.slots and residency.can_run and not is_cpu_busy

    def holders_of(self, residency: Residency) -> dict[Replica, float]:
        """Return the models whose running jobs leave this one no slot, each with the start of its latest job."""
        if self.has_slot_for(residency) or self.background_running:
            return {}
        if not residency.can_run:
            return {replica: at for replica, at in self._started_at.items() if replica == residency.replica}
        if self.busy >= self.slots:
            return self._started_at
        return {replica: at for replica, at in self._started_at.items() if replica in self._cpu_models}

    def holds_slot_of(self, job: Job, residency: Residency) -> bool:
        """Return whether stopping the running `job` would help a request for this model to start."""
        if residency is job.lease.residency:
            return True
        shares_cpu = job.replica in self._cpu_models and residency.replica in self._cpu_models
        return residency.can_run and (shares_cpu or self.busy >= self.slots)

    def try_start(self, job: Job, now: float) -> bool:
        """Give a new request a free slot without queueing it. Return whether that worked.

        If other requests are queued, the new one goes through the queue, which charges its tenant. Only a full queue is bypassed.
        """
        if (self.queue.depth and not self.is_full) or not self.has_slot_for(job.lease.residency):
            return False
        if self.waits.waiting and self.waits.is_awaited(job.replica):
            return False
        self._run(job, now)
        return True

    def next(self, now: float) -> Job | None:
        """Dequeue the next request that can run and give it a concurrency slot. Return None if there is no such request or no free slot."""
        if self.busy >= self.slots:
            return None
        job = self.queue.pop(now, self._can_run)
        if job is None:
            if (job := min(filter(self._can_run, self.background_queue), key=self._turn_of, default=None)) is None:
                return None
            self._background_turns.charge(job.turn_of)
            del self.background_queue[job]
            self._count_background(job, 0, -1)
        _decrement(self._queued, job.replica)
        self._run(job, now)
        return job

    def _turn_of(self, job: Job) -> tuple[float, bool]:
        return self._background_turns.rank(job.turn_of), not job.has_output

    def _can_run(self, job: Job) -> bool:
        waits = self.waits
        if (waits.waiting or waits.parked or waits.agents) and not waits.may_start(job):
            return False
        return self.has_slot_for(job.lease.residency)

    def _run(self, job: Job, now: float) -> None:
        job.granted_at = job.lease.started_at = self._started_at[job.replica] = now
        self.busy += 1
        self.waits.started(job)
        if job.is_background:
            self.background_running[job] = None
            self._count_background(job, 1, 0)
        if job.replica in self._cpu_models:
            self._cpu_busy += 1
        self._running[job.replica] = self._running.get(job.replica, 0) + 1
        self._changed[job.replica] = None

    def release(self, job: Job) -> None:
        """Free the slot or queue entry of a finished or cancelled job. Call once per job."""
        self._changed[job.replica] = None
        if job.granted_at is not None:
            self._stop(job)
        elif job in self.background_queue:
            del self.background_queue[job]
            self._count_background(job, 0, -1)
            _decrement(self._queued, job.replica)
        elif self.queue.remove(job):
            _decrement(self._queued, job.replica)
        self.waits.freed(job)

    def _stop(self, job: Job) -> None:
        self.busy -= 1
        self.waits.stopped(job)
        if job.replica in self._cpu_models:
            self._cpu_busy -= 1
        _decrement(self._running, job.replica)
        if job.replica not in self._running:
            del self._started_at[job.replica]
        if job.is_background:
            del self.background_running[job]
            self._count_background(job, -1, 0)

    def _count_background(self, job: Job, more_running: int, more_queued: int) -> None:
        running, queued = self.background.pop(job.replica, (0, 0))
        if any(counts := (running + more_running, queued + more_queued)):
            self.background[job.replica] = counts

    def __repr__(self) -> str:
        return f"<Slots {self.busy}/{self.slots} busy, {self.queue.depth}/{self.queue_capacity} waiting>"


def _decrement(counter: dict[Replica, int], replica: Replica) -> None:
    """Decrement a counter and delete it at 0, which keeps the dict bounded."""
    counter[replica] -= 1
    if not counter[replica]:
        del counter[replica]
