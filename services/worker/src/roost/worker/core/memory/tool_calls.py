"""Restart a model for agents that overlap, if its KV cache was not planned for them. Times are monotonic seconds.

That is worth it if it costs less than holding their tool calls back would. The cost includes any wait for the calls under way.
"""

from __future__ import annotations

from typing import Final

from roost.worker.core.cache.residency import Cause
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import ModelSizer
from roost.worker.core.slots import Slots
from roost.worker.core.time_estimates import TimeEstimates

HELD_STEPS: Final = 4  # of a task, each of which would wait for another agent's response
WAIT_STEPS: Final = 2  # an agent that has only just begun its step needs a whole one, and some steps are longer than usual
FIRST_WAIT_S: Final = 30.0  # the longest wait, until calls have been held for longer than this


class ToolCallGrowth:
    """Decides whether a model restarts for its agents' tool calls. It takes only free memory.

    `need.likely` holds the calls of the present agents, and `need.ample` their next turns too.
    `lost_s` is the prefill that the model's conversations would lose in a restart.
    """

    def __init__(self, sizer: ModelSizer, resizer: ModelResizer, slots: Slots, expected: TimeEstimates) -> None:
        self._sizer = sizer
        self._resizer = resizer
        self._slots = slots
        self._expected = expected

    def request(self, job: Job, need: CacheNeed, lost_s: float, now: float) -> bool:
        """Get an agent's job a larger cache, and return whether the job is back in the queue."""
        running = job.lease.residency.option
        larger = self._larger(job, need, now)
        if running is None or larger is None or self._slack_s(job, lost_s, now) < 0:
            return False
        why = f"overlapping agents reserve space for their tool calls, and its KV cache had only {running.tokens} tokens"
        return self._resizer.grow(job, larger, now, Cause("restarted", why))

    def wait_limit_s(self, job: Job, need: CacheNeed, lost_s: float, now: float) -> float:
        """Return how long a job may wait for others' calls to end, such that `request` would then succeed and pay. 0: not at all."""
        if self._larger(job, need, now) is None:
            return 0.0
        usual_s = WAIT_STEPS * self._expected.step_s(job.replica)
        longest_s = max(FIRST_WAIT_S, self._sizer.demand[job.replica].waited_s)
        return max(0.0, min(usual_s, longest_s, self._slack_s(job, lost_s, now)))

    def _larger(self, job: Job, need: CacheNeed, now: float) -> CacheNeed | None:
        """Record the demand, and return as much of it as a restart could meet now."""
        is_agent = job.lease.need.spare > 0  # not if the model ignores its tools
        if job.is_background or not is_agent:
            return None
        self._sizer.demand[job.replica].record(need.likely, now)
        if any(each.must_finish and each.replica == job.replica for each in self._slots.background_running):
            return None
        choices = (CacheNeed(likely=need.ample), need)
        return next((each for each in choices if self._resizer.can_grow_freely(job, each, now)), None)

    def _slack_s(self, job: Job, lost_s: float, now: float) -> float:
        """Return by how much a restart could be delayed, and still pay and meet the job's deadline. It is negative if not even now."""
        step_s = self._expected.step_s(job.replica)
        worth_s = max(HELD_STEPS * step_s, self._sizer.demand[job.replica].waited_s)
        if job.deadline is not None:
            worth_s = min(worth_s, job.deadline.at - now - step_s)
        return worth_s - self._expected.load_s(job.replica) - lost_s
