"""Restart a model for agents that overlap, if its KV cache was not planned for them. Times are monotonic seconds.

That is worth it if it costs less than holding their tool calls back would. Nobody asks for it while a call streams, since the
restart would keep all requests waiting until that call ends.
"""

from __future__ import annotations

from typing import Final

from roost.worker.core.cache.residency import Cause
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import ModelSizer
from roost.worker.core.time_estimates import TimeEstimates

HELD_STEPS: Final = 4  # of a task, each of which would wait for another agent's response


class ToolCallGrowth:
    """Decides whether a model restarts for its agents' tool calls. It takes only free memory."""

    def __init__(self, sizer: ModelSizer, resizer: ModelResizer, expected: TimeEstimates) -> None:
        self._sizer = sizer
        self._resizer = resizer
        self._expected = expected

    def request(self, job: Job, need: CacheNeed, lost_s: float, now: float) -> bool:
        """Get an agent's job a larger cache, and return whether the job is back in the queue.

        `need.likely` holds the calls of the present agents, and `need.ample` their next turns too.
        `lost_s` is the prefill that the model's conversations would lose in a restart.
        """
        running = job.lease.residency.option
        is_agent = job.lease.need.spare > 0  # not if the model ignores its tools
        if job.is_background or not is_agent or running is None:
            return False
        demand = self._sizer.demand[job.replica]
        demand.record(need.likely, now)
        step_s = self._expected.step_s(job.replica)
        restart_s = self._expected.load_s(job.replica) + lost_s
        if restart_s > max(HELD_STEPS * step_s, demand.waited_s):
            return False
        if job.deadline is not None and now + restart_s + step_s > job.deadline.at:
            return False
        why = f"overlapping agents reserve space for their tool calls, and its KV cache had only {running.tokens} tokens"
        for tokens in (need.ample, need.likely):
            larger = CacheNeed(likely=tokens)
            if self._resizer.can_grow_freely(job, larger, now):
                return self._resizer.grow(job, larger, now, Cause("restarted", why))
        return False
