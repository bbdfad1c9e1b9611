"""Restart a model for agents that overlap, if its KV cache was not planned for them. Times are monotonic seconds.

That is worth it if it costs less than holding their tool calls back would. A restart that waited for the calls under way would keep all
other requests out. So only the agent waits, in the queue and without a slot, and asks for the restart once they have ended.
"""

from collections.abc import Container
from typing import Final

from roost.worker.core.cache.residency import Cause
from roost.worker.core.dispatcher import JobDispatcher
from roost.worker.core.jobs import Job
from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.resizer import ModelResizer
from roost.worker.core.memory.sizer import ModelSizer
from roost.worker.core.memory.waits import AgentWait
from roost.worker.core.time_estimates import TimeEstimates

HELD_STEPS: Final = 4  # of a task, each of which would wait for another agent's response
LONG_STEPS: Final = 2  # a request that has run for this many usual steps may go on for minutes, so nobody waits for it
# A wait that clients take for a slow first token. No younger request counts as long, since steps that overlap take longer than usual ones.
# On a slow machine, no wait is longer until the small cache has cost more than that, since the agents may never overlap again.
PLAIN_WAIT_S: Final = 30.0
DEADLINE_SHARE: Final = 0.1  # the most of its time that a request gives to a wait, since its run may take longer than expected


class ToolCallGrowth:
    """Decides whether a model restarts for its agents' tool calls. It takes only free memory.

    `need.likely` holds the calls of the present agents, and `need.ample` their next turns too.
    `lost_s` is the prefill that the model's conversations would lose in a restart.
    """

    def __init__(self, sizer: ModelSizer, resizer: ModelResizer, dispatcher: JobDispatcher, expected: TimeEstimates) -> None:
        self._sizer = sizer
        self._resizer = resizer
        self._dispatcher = dispatcher
        self._waits = dispatcher.slots.waits
        self._expected = expected

    def request(self, job: Job, need: CacheNeed, lost_s: float, now: float) -> bool:
        """Get an agent's job a larger cache, and return whether the job is back in the queue."""
        running = job.lease.residency.option
        if running is None or not _is_agent(job):
            return False
        need = self._record_demand(job, need, now)
        larger = self._larger(job, need, now)
        if larger is None or not self._pays(job, lost_s, now):
            self.end_wait(job, now)
            return False
        why = f"overlapping agents reserve space for their tool calls, and its KV cache had only {running.tokens} tokens"
        return self._resizer.grow(job, larger, now, Cause("restarted", why))

    def wait(self, job: Job, need: CacheNeed, lost_s: float, numbers: Container[int], now: float) -> bool:
        """Put an agent's job back in the queue until the jobs with these `numbers` have ended, if a restart would pay then.

        Return whether it waits.
        """
        if not _is_agent(job):
            return False
        need = self._record_demand(job, need, now)
        awaited = self._waits.running_among(numbers)
        earlier = self._waits.agents.get(job)
        began_at = now if earlier is None else earlier.began_at
        until = self._wait_until(job, awaited, began_at, now)
        larger = self._larger(job, need, now) if now < until and self._pays(job, lost_s, now) else None
        if larger is None:
            self.end_wait(job, now)
            return False
        job.lease.need = job.lease.need.merged(larger)  # for a load that comes first, as after an edit
        self._dispatcher.requeue(job, now, agent_wait=AgentWait(need, awaited, began_at, until))
        return True

    def end_wait(self, job: Job, now: float) -> None:
        """Record that a job goes on. A wait in vain counts like a held call, so that the cache grows at a later chance."""
        wait = self._waits.agents.pop(job, None)
        running = job.lease.residency.option
        if wait is not None and running is not None and running.tokens < wait.need.likely:
            self._resizer.record_wait(job, wait.need.likely, now - wait.began_at, now)

    def review(self, now: float) -> None:
        """Wake the agents whose wait is over, or can gain nothing. Call this about once a second."""
        agents = self._waits.agents
        for job in list(agents):
            wait = agents.get(job)  # an earlier one's start may have rejected it
            if wait is not None and wait.awaited and (now >= wait.until or self._is_leaving(job)):
                agents[job] = wait._replace(awaited=frozenset())
                self._dispatcher.advance(now)

    def _record_demand(self, job: Job, need: CacheNeed, now: float) -> CacheNeed:
        """Record and return a need together with that of the waiting agents. Without them, the next ones would find space."""
        need = need.merged(self._waits.need_of_agents(job))
        self._sizer.demand[job.replica].record(need.likely, now)
        return need

    def _wait_until(self, job: Job, awaited: frozenset[Job], began_at: float, now: float) -> float:
        """Return when a wait would have to end, or `began_at` if there should be none."""
        starts = [each.granted_at for each in awaited if each.granted_at is not None]
        if not starts or any(each.lease.priority < job.lease.priority for each in awaited):
            return began_at
        demand = self._sizer.demand[job.replica]
        long_s = max(PLAIN_WAIT_S, LONG_STEPS * self._step_s(job, now))
        limit_s = min(long_s, max(PLAIN_WAIT_S, demand.waited_s))
        if job.deadline is not None:
            limit_s = min(limit_s, DEADLINE_SHARE * job.deadline.timeout_s)
        likely_s = max(self._expected.step_s(job.model), demand.latest_agent_step_s(now))
        if max(starts) + likely_s > began_at + limit_s:  # it would probably be in vain
            return began_at
        return min(began_at + limit_s, min(starts) + long_s)

    def _larger(self, job: Job, need: CacheNeed, now: float) -> CacheNeed | None:
        """Return as much of a need as a restart could meet now."""
        background = self._dispatcher.slots.background_running
        if self._is_leaving(job) or any(each.must_finish and each.replica == job.replica for each in background):
            return None
        choices = (CacheNeed(likely=need.ample), need)
        return next((each for each in choices if self._resizer.can_grow_freely(job, each, now)), None)

    def _is_leaving(self, job: Job) -> bool:
        """Return whether a job's model takes no further requests, which a larger cache could serve."""
        return self._dispatcher.is_draining or job.lease.residency.is_draining

    def _pays(self, job: Job, lost_s: float, now: float) -> bool:
        """Return whether a restart costs less than held calls, and lets the job meet its deadline."""
        step_s = self._step_s(job, now)
        restart_s = self._expected.load_s(job.model) + lost_s
        if job.deadline is not None and now + restart_s + step_s > job.deadline.at:
            return False
        return restart_s <= max(HELD_STEPS * step_s, self._sizer.demand[job.replica].waited_s)

    def _step_s(self, job: Job, now: float) -> float:
        """Return how long an agent's request usually runs. Most of the model's requests may be much shorter."""
        return max(self._expected.step_s(job.model), self._sizer.demand[job.replica].agent_step_s(now))


def _is_agent(job: Job) -> bool:
    return job.lease.need.spare > 0 and not job.is_background  # it has no spare if the model ignores its tools
