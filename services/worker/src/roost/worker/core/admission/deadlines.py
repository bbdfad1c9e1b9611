"""Reject requests that are not expected to finish by their deadline, so that an overloaded worker wastes no slot on them.

1. On arrival, a request that must queue is rejected if its expected wait plus a high estimate of its run time exceeds the time left.
2. Before a queued request takes a slot, the same check runs again if another request is waiting for that slot.
3. If no other request wants the slot, a request is rejected only if queueing left it less time than the fastest similar request took.

A request that can start at once, or whose model has no measured run time, is always served. Waiting for a model load is not judged here:
the scheduler knows whether another worker could load the model sooner.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from roost.cluster.errors import DeadlineImpossible
from roost.cluster.replica import Replica
from roost.cluster.tracking.run_times import RunTimes
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Stage
from roost.worker.core.jobs import Holder, Job, JobDeadline
from roost.worker.core.slots import Slots
from roost.worker.core.timings import MeasuredTimes

SAMPLED_JOBS: Final = 32  # the newest jobs stand for the whole queue, which bounds the cost of a check
QUEUED_SHARE: Final = 0.1  # of the timeout; a shorter wait is routing overhead, not queueing


class DeadlineAdmission:
    """Decides whether a worker's requests can still meet their deadlines. It sees, and learns from, only requests that have a deadline."""

    def __init__(self, slots: Slots, cache: ModelCache, times: MeasuredTimes) -> None:
        self._slots = slots
        self._cache = cache
        self._times = times
        self._run_times = RunTimes()

    def deadline_for(self, model: str, max_tokens: int, left_s: float, waited_s: float, now: float) -> JobDeadline:
        """Return a request's deadline together with its estimated run time, for admission control.

        `left_s` is the time until the deadline, and `waited_s` the time that the request spent before it reached this worker.
        """
        return JobDeadline(now + left_s, left_s + waited_s, max_tokens, self._run_times.estimate(model, max_tokens, now))

    def check_arrival(self, replica: Replica, deadline: JobDeadline, ahead: int, newest_first: Iterator[Holder], now: float) -> None:
        """Raise DeadlineImpossible if a new request for a replica is expected to miss its deadline.

        Its queueing delay is estimated from `ahead`, the number of requests queued before it, and from `newest_first`, an iterator over the
        worker's running and queued requests.
        """
        residency = self._cache.get(replica)
        if residency is None or residency.stage is not Stage.READY or not deadline.run.high_s:
            return
        slots, left_s, model = self._slots, deadline.at - now, residency.model
        if slots.foreground_busy >= slots.slots:
            runnable = sum([slots.foreground(each.replica)[1] for each in self._cache.resident if each.stage is Stage.READY])
            wait_s = self._wait_s(min(ahead, runnable), slots.slots, newest_first)
        elif not residency.can_run and not slots.background.get(replica, (0, 0))[0]:  # the model is at its own concurrency limit
            same_model = (each for each in newest_first if each.replica == replica)
            wait_s = self._wait_s(min(ahead, slots.queued(replica)), max(1, slots.running(replica)), same_model)
        elif _has_queued_too_long(deadline, now):
            raise self._rejection(model, left_s, 0.0, deadline.run.low_s, now)
        else:
            return
        reserve_s = deadline.run.reserve_s(deadline.timeout_s)
        if wait_s + reserve_s > left_s:
            raise self._rejection(model, left_s, wait_s, reserve_s, now)

    def rejection_at_start(self, job: Job, deadline: JobDeadline, now: float) -> DeadlineImpossible | None:
        """Return the error for a queued job that has just been given a slot but would finish too late, or None to run it."""
        slots, left_s = self._slots, deadline.at - now
        deadline.run = self._run_times.estimate(job.model, deadline.max_tokens, now)
        is_model_full = slots.running(job.replica) >= job.lease.residency.max_parallel > 0
        if (slots.queue_depth and slots.busy >= slots.slots) or (is_model_full and slots.queued(job.replica)):
            reserve_s = deadline.run.reserve_s(deadline.timeout_s)
            return self._rejection(job.model, left_s, 0.0, reserve_s, now) if reserve_s > left_s else None
        is_too_late = job.cache_result is CacheResult.HIT and _has_queued_too_long(deadline, now)
        return self._rejection(job.model, left_s, 0.0, deadline.run.low_s, now) if is_too_late else None

    def record(self, job: Job, deadline: JobDeadline, run_s: float) -> None:
        """Update the model's run time estimate with a request that completed in `run_s` seconds."""
        self._run_times.record(job.model, run_s, deadline.tokens, deadline.max_tokens)

    def _rejection(self, model: str, left_s: float, wait_s: float, run_s: float, now: float) -> DeadlineImpossible:
        self._run_times.record_miss(model, now)
        return DeadlineImpossible(left_s - run_s, wait_s, run_s=run_s)

    def _wait_s(self, ahead: int, concurrency: int, newest_first: Iterator[Holder]) -> float:
        """Estimate a request's queueing delay in seconds, with `ahead` requests before it and `concurrency` running at a time.

        Running requests are assumed to be half done.
        """
        runs_s = [self._mean_run_s(each) for each in islice(newest_first, SAMPLED_JOBS) if isinstance(each, Job)]
        return (ahead + 0.5) * sum(runs_s) / len(runs_s) / concurrency if runs_s else 0.0

    def _mean_run_s(self, job: Job) -> float:
        """Return the job's expected run time, or 0.0 if its model was never measured: a guess must not cause a rejection."""
        if job.deadline is not None:
            return job.deadline.run.mean_s
        timing = self._times.timings.get(job.model)
        return 0.0 if timing is None else timing.service_time_s


def _has_queued_too_long(deadline: JobDeadline, now: float) -> bool:
    """Return whether queueing has left the request less time before its deadline than the fastest similar request needed."""
    left_s = deadline.at - now
    return left_s < deadline.run.low_s and left_s < (1.0 - QUEUED_SHARE) * deadline.timeout_s
