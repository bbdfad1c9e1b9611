"""Order the requests that are back in the queue because their model's KV cache cannot hold them yet."""

from __future__ import annotations

from roost.worker.core.jobs import Job


class CacheWaits:
    """Says which queued jobs may try to start.

    A job that has found the cache too full sleeps until another job of its model frees some. Younger jobs may pass it as long as an older
    one runs, since it would wait for that one anyway. If it is then still kept out, it sleeps until they have all paused or ended, and no
    others start. A *parked* job is background work that waits until its model may restart.
    """

    def __init__(self) -> None:
        self.waiting: dict[Job, None] = {}  # from its first wait until it runs a segment or ends
        self.parked: dict[Job, None] = {}
        self._asleep: dict[Job, bool] = {}  # whether it waits for all running jobs
        self._running: set[Job] = set()

    def may_start(self, job: Job) -> bool:
        """Return whether a queued job may be granted."""
        if job in self._asleep or job in self.parked:
            return False
        return not any(self._holds_back(other, job) for other in self.waiting)

    def is_awaited(self, model: str) -> bool:
        """Return whether a job waits for the model's cache."""
        return any(job.model == model and job.granted_at is None for job in self.waiting)

    def started(self, job: Job) -> None:
        """Record that a job has been granted."""
        self._running.add(job)

    def wait(self, job: Job) -> None:
        """Record that a job, which is no longer running, has found too little free cache."""
        self.waiting[job] = None
        if any(other.model == job.model for other in self._running):
            self._asleep[job] = not self._has_older_running(job)
        else:  # nobody is left to free any
            self._wake(job.model)

    def stopped(self, job: Job) -> None:
        """Record that a job is no longer running."""
        self._running.discard(job)

    def freed(self, job: Job) -> None:
        """Record that a job has ended, or has paused after a part of its response. Its model's other jobs may try again."""
        if self.waiting:
            self.waiting.pop(job, None)
            self._asleep.pop(job, None)
            self._wake(job.model)
        if self.parked:
            self.parked.pop(job, None)

    def _wake(self, model: str) -> None:
        is_busy = any(job.model == model for job in self._running)
        self._asleep = {job: needs_all for job, needs_all in self._asleep.items() if job.model != model or (needs_all and is_busy)}

    def _has_older_running(self, job: Job) -> bool:
        return any(other.model == job.model and other.number < job.number for other in self._running)

    def _holds_back(self, waiting: Job, job: Job) -> bool:
        if waiting.model != job.model or waiting.granted_at is not None or waiting.lease.residency is not job.lease.residency:
            return False
        if (waiting.lease.priority, -waiting.number) <= (job.lease.priority, -job.number):
            return False
        return not self._has_older_running(waiting)
