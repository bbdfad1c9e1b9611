"""Give agents that overlap a KV cache in which none of their tool calls is held back. Times are monotonic seconds.

The agent that finds the cache too small restarts the model before its first token, if that costs less than the holds would.
A tool call that streams cannot pause, so the agent first waits for the steps that were ahead of it. The model serves other requests
meanwhile. If one of those steps is overdue, it may go on for minutes, so the agent runs on the cache as it is.
"""

from __future__ import annotations

from typing import Final

from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.jobs import AwaitedGrowth, Job
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import ModelSizer
from roost.worker.core.time_estimates import TimeEstimates

HELD_STEPS: Final = 4  # of a task, each of which would wait for another agent's response
OVERDUE_STEPS: Final = 3  # a step is overdue after this many usual ones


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
        `lost_s` is the prefill that the running requests would lose in a restart.
        """
        if job.is_background:
            return False
        demand = self._sizer.demand[job.replica]
        demand.record(need.likely, now)
        step_s = self._expected.step_s(job.replica)
        cost_s = self._expected.load_s(job.replica) + lost_s
        if has_streaming_call:
            cost_s += step_s
        if cost_s > max(HELD_STEPS * step_s, demand.waited_s):
            return False
        steps_ahead = self._steps_ahead(job) if has_streaming_call else []
        return self._grow_after(steps_ahead, job, need, now)

    def resume(self, job: Job, now: float) -> bool:
        """Go on with a job that has been granted again, if it has waited here. Return whether it is back in the queue."""
        awaited = job.awaited_growth
        job.awaited_growth = None
        return awaited is not None and self._grow_after(self._steps_ahead(job), job, awaited.need, now)

    def review(self, now: float) -> None:
        """Wake the jobs that wait for an overdue step."""
        for job in self._waits.asleep():
            if job.awaited_growth is not None and now >= job.awaited_growth.overdue_at:
                self._waits.wake(job)
                self._dispatcher.advance(now)

    def _steps_ahead(self, job: Job) -> list[Job]:
        return [other for other in self._waits.seniors_running(job) if other.lease.need.spare]

    def _grow_after(self, steps_ahead: list[Job], job: Job, need: CacheNeed, now: float) -> bool:
        running = job.lease.residency.option
        if running is None or running.tokens >= need.likely:  # another agent may have restarted the model
            return False
        candidates = (CacheNeed(likely=tokens) for tokens in (need.ample, need.likely))
        possible = next((each for each in candidates if self._resizer.can_grow_freely(job, each, now)), None)
        if possible is None:
            return False
        if not steps_ahead:
            return self._resizer.grow(job, possible, now)
        began_at = min(now if other.granted_at is None else other.granted_at for other in steps_ahead)
        overdue_at = began_at + OVERDUE_STEPS * self._expected.step_s(job.replica)
        if now >= overdue_at:
            return False
        job.awaited_growth = AwaitedGrowth(need, overdue_at)
        return self._resizer.wait_to_grow(job, possible, now)
