"""Give agents that overlap a KV cache in which none of their tool calls is held back. Times are monotonic seconds.

The agent that finds the cache too small restarts the model before its first token, if that costs less than the holds would.
A tool call that streams cannot pause, so the agent first waits until no step runs. Later agents wait with it, and other requests run.
A step may go on for minutes. So the wait is bounded, and the agent then runs on the cache as it is.
"""

from __future__ import annotations

from typing import Final

from roost.worker.core.cache.residency import Cause
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.jobs import AwaitedGrowth, Job
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import ModelSizer
from roost.worker.core.time_estimates import TimeEstimates

HELD_STEPS: Final = 4  # of a task, each of which would wait for another agent's response
WAITED_STEPS: Final = 2  # the longest wait for the running steps
MAX_FIRST_WAIT_S: Final = 30.0  # well within clients' timeouts; a longer wait must have been paid for by holds


class ToolCallGrowth:
    """Decides whether and when a model restarts for its agents' tool calls. It takes only free memory."""

    def __init__(self, sizer: ModelSizer, resizer: ModelResizer, dispatcher: JobDispatcher, expected: TimeEstimates) -> None:
        self._sizer = sizer
        self._resizer = resizer
        self._dispatcher = dispatcher
        self._waits = dispatcher.slots.waits
        self._expected = expected

    def request(self, job: Job, need: CacheNeed, now: float, *, lost_s: float, has_streaming_call: bool) -> bool:
        """Get an agent's job a larger cache, and return whether the job is back in the queue.

        `need.likely` holds the calls of the present agents, and `need.ample` their next turns too.
        `lost_s` is the prefill that the model's conversations would lose in a restart.
        """
        if job.is_background or not job.may_not_pause:
            return False
        demand = self._sizer.demand[job.replica]
        demand.record(need.likely, now)
        step_s = self._expected.step_s(job.replica)
        restart_s = self._expected.load_s(job.replica) + lost_s
        steps = [other for other in self._waits.running_beside(job) if has_streaming_call and other.may_not_pause]
        # A step that is overdue is expected to take as long again.
        wait_s = max((abs(step_s - _running_s(step, now)) for step in steps), default=0.0)
        max_wait_s = min(WAITED_STEPS * step_s, max(MAX_FIRST_WAIT_S, demand.waited_s)) if steps else 0.0
        if wait_s > max_wait_s or wait_s + restart_s > max(HELD_STEPS * step_s, demand.waited_s):
            return False
        until = now + max_wait_s
        awaited = AwaitedGrowth(need, since=now, until=until, done_at=until + restart_s + step_s)
        return job.can_wait_for(awaited) and self._grow_after(steps, job, awaited, now)

    def resume(self, job: Job, now: float) -> bool:
        """Go on with a job that has been granted again, if it has waited here. Return whether it is back in the queue."""
        awaited = job.awaited_growth
        if awaited is None:
            return False
        job.awaited_growth = None
        # Nothing says whether a request that has started during the wait can pause.
        waited_s = now - awaited.since
        others = [other for other in self._waits.running_beside(job) if other.may_not_pause or _running_s(other, now) <= waited_s]
        return self._grow_after(others, job, awaited, now)

    def review(self, now: float) -> None:
        """Wake the jobs that have waited long enough."""
        for job in self._waits.asleep():
            if job.awaited_growth is not None and now >= job.awaited_growth.until:
                self._waits.wake(job)
                self._dispatcher.advance(now)

    def _grow_after(self, others: list[Job], job: Job, awaited: AwaitedGrowth, now: float) -> bool:
        need = awaited.need
        running = job.lease.residency.option
        if running is None or running.tokens >= need.likely:  # another agent may have restarted the model
            return False
        candidates = (CacheNeed(likely=tokens) for tokens in (need.ample, need.likely))
        possible = next((each for each in candidates if self._resizer.can_grow_freely(job, each, now)), None)
        if possible is None:
            return False
        if not others:
            why = f"overlapping agents reserve space for their tool calls, and its KV cache had only {running.tokens} tokens"
            return self._resizer.grow(job, possible, now, Cause("restarted", why))
        if now >= awaited.until:
            return False
        job.awaited_growth = awaited
        return self._resizer.wait_to_grow(job, possible, now)


def _running_s(job: Job, now: float) -> float:
    return 0.0 if job.granted_at is None else now - job.granted_at
