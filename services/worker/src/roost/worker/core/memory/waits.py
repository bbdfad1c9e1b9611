"""Order the requests that are back in the queue because their model's KV cache cannot hold them yet."""

from collections.abc import Container
from functools import reduce
from typing import NamedTuple

from roost.cluster.replica import Replica
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import NO_NEED, CacheNeed


class AgentWait(NamedTuple):
    """An agent's wait for the end of the `awaited` jobs, so that its model can then restart for `need`. It ends by `until`."""

    need: CacheNeed
    awaited: frozenset[Job]
    began_at: float
    until: float


class CacheWaits:
    """Says which queued jobs may try to start.

    A job that has found the cache too full sleeps until another job of its model frees some. Junior jobs may pass it as long as a senior
    one runs, since it would wait for that one anyway. If it is then still kept out, they must pause or end, and no others start. A job is
    senior by its priority, and then by its age. A *parked* job is background work that waits until its model may restart.
    Nobody waits behind one of the `agents`.
    """

    def __init__(self) -> None:
        self.waiting: dict[Job, bool] = {}  # from its first wait until it has its space; whether it needs a restart rather than space
        self.parked: dict[Job, None] = {}
        self.agents: dict[Job, AgentWait] = {}  # from its first wait until it has its space, or has asked for the restart
        self._asleep: dict[Job, None] = {}
        self._running: set[Job] = set()

    def may_start(self, job: Job) -> bool:
        """Return whether a queued job may be granted."""
        if job in self._asleep or job in self.parked:
            return False
        if self.awaits_calls(job):
            return False
        return not any(self._holds_back(other, job) for other in self.waiting)

    def awaits_calls(self, job: Job) -> bool:
        """Return whether a job is an agent that waits for running jobs to end."""
        return job in self.agents and not self._running.isdisjoint(self.agents[job].awaited)

    def must_give_way(self, job: Job) -> bool:
        """Return whether a senior job waits for a running job's part of the cache."""
        return any(not self.waiting[other] and self._holds_back(other, job) for other in self._asleep)

    def asleep(self) -> list[Job]:
        return list(self._asleep)

    def wake(self, job: Job) -> None:
        """Let a job try again, although no cache has been freed."""
        self._asleep.pop(job, None)

    def is_awaited(self, replica: Replica) -> bool:
        """Return whether a job waits for the model's cache."""
        return any(job.replica == replica for job in self.waiting)

    def awaited_tokens(self, replica: Replica) -> int:
        """Return the cache that would hold any job that waits for the model's, beside those that kept it out."""
        return max((job.crowded_need.likely for job in self.waiting if job.replica == replica), default=0)

    def need_of_agents(self, job: Job) -> CacheNeed:
        """Return the cache for which agents wait on a job's replica."""
        needs = [wait.need for other, wait in self.agents.items() if other.replica == job.replica]
        return reduce(CacheNeed.merged, needs, NO_NEED)

    def running_among(self, numbers: Container[int]) -> frozenset[Job]:
        return frozenset(job for job in self._running if job.number in numbers)

    def started(self, job: Job) -> None:
        """Record that a job has been granted."""
        self._running.add(job)

    def wait(self, job: Job, *, needs_restart: bool = False) -> None:
        """Record that a job, which is no longer running, has found too little free cache, or a request that delays its restart."""
        self.waiting[job] = needs_restart
        if any(other.replica == job.replica for other in self._running):
            self._asleep[job] = None
        else:  # nobody is left to free any
            self._wake(job.replica)

    def end_wait(self, job: Job) -> bool:
        """Record that a running job has got its space, and return whether it had waited for that."""
        return self.waiting.pop(job, None) is not None

    def stopped(self, job: Job) -> None:
        """Record that a job is no longer running."""
        self._running.discard(job)

    def freed(self, job: Job) -> None:
        """Record that a job has ended, or has paused after a part of its response. Its model's other jobs may try again."""
        if self.waiting:
            self.waiting.pop(job, None)
            self._asleep.pop(job, None)
            self._wake(job.replica)
        if self.parked:
            self.parked.pop(job, None)
        if self.agents:
            self.agents.pop(job, None)

    def _wake(self, replica: Replica) -> None:
        self._asleep = {job: None for job in self._asleep if job.replica != replica}

    def has_senior_running(self, job: Job) -> bool:
        return any(other.replica == job.replica and other.rank > job.rank for other in self._running)

    def _holds_back(self, waiting: Job, job: Job) -> bool:
        if waiting.replica != job.replica or waiting.lease.residency is not job.lease.residency:
            return False
        if waiting.rank <= job.rank:
            return False
        return not self.has_senior_running(waiting)
