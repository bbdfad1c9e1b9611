"""Price the eviction of one replica, as the total delay to the requests that would have used it.

- A model's last replica: those that arrive until it is back wait for its load, and its conversations lose their KV cache.
- One of several: requests wait only if the others lack the slots for them.
- Agents in the middle of a task are priced one by one, because they are known to return.
"""

import math
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from dataclasses import replace

from roost.cluster.values import value
from roost.cluster.work import NO_WORK
from roost.cluster.worker_state import AgentTasks
from roost.scheduler.cost.contention import destroyed_s, load_of
from roost.scheduler.cost.demand import eviction_delay_s, swap_delay_s
from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.cost.queueing_theory import drain_s, mean_waiting
from roost.scheduler.cost.turns import TaskHold
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.occupancy import unattributed_queue


@value
class ModelUsage:
    """A model's requests per second, its service time on one worker, and its number of ready replicas."""

    rate: float
    service_s: float
    replicas: int

    @property
    def busy_slots(self) -> float:
        """The mean number of concurrent requests on each replica, of which there is taken to be at least one."""
        return self.rate * self.service_s / (self.replicas or 1)


class EvictionPrices:
    """In each method, `candidate` is the record of the replica to evict. The caller sets `now` before each scheduling decision."""

    def __init__(self, fleet: Fleet, estimates: WaitEstimator) -> None:
        self.now = 0.0
        self._tuning = fleet.tuning
        self._fleet = fleet
        self._estimates = estimates
        self._demand = estimates.demand

    def usage(self, candidate: Candidate, model: str) -> ModelUsage:
        """Return the model's request rate, its service time on this worker and its replica count.

        Replicas that cannot take over its requests are not counted. If it is such a replica itself, the rate is 0.
        """
        rate = self._demand.rate(model, self.now)
        replicas = len(self._fleet.ready_on(model))
        if useless := self._useless(candidate, model):
            if candidate.place in useless:
                rate = 0.0
            else:
                replicas -= len(useless)
        return ModelUsage(rate, self._estimates.model_service_s(candidate, model), replicas)

    def cost_s(self, candidate: Candidate, model: str, usage: ModelUsage) -> float:
        """Return the expected total delay to other requests if the worker evicts the model."""
        tasks_s = self._tasks_cost_s(candidate, model)
        if usage.replicas > 1 and model in self._estimates.workloads.typical:
            # Each pair is 2 estimates of the same loss, so only the larger counts.
            lost_cache_s = max(tasks_s, destroyed_s(candidate, model, self._estimates))
            queueing_s = max(self._rate_cost_s(candidate, model, usage), self._contention_cost_s(candidate, model, usage))
            return queueing_s + lost_cache_s
        tasks = self._tasks_on(candidate, model)
        if tasks is None:
            return self._rate_cost_s(candidate, model, usage) + destroyed_s(candidate, model, self._estimates)
        if usage.replicas <= 1:  # an agent sends one request and waits, so its steps must not count as arrivals too
            usage = replace(usage, rate=usage.rate * (1.0 - tasks.return_share))
        return self._rate_cost_s(candidate, model, usage) + tasks_s

    def replacement_cost_s(self, candidate: Candidate, model: str) -> float:
        """Return the total delay to the model's requests if the worker evicts it for a further replica of another model."""
        usage = self.usage(candidate, model)
        waiting = self._demand.queued(model)
        if usage.replicas > 1 and model in candidate.ready:  # sidecars queue at the workers; assume those queues are alike
            waiting += unattributed_queue(candidate) // len(candidate.ready) * usage.replicas
        status = candidate.state.models.get(model)
        is_last_in_use = usage.replicas <= 1 and status is not None and status.in_flight + status.queued > 0
        if not ((waiting or is_last_in_use) and self._fleet.rules.apply("replacement-cost")):
            return self.cost_s(candidate, model, usage)
        load_s = self._estimates.loads.return_s(candidate, model)
        # The new model loads and stays for its minimum time. Then another worker finishes its running requests and reloads this one.
        downtime_s = (2.0 + self._tuning.residency_loads) * load_s + drain_s(usage.service_s, candidate.slots_for(model))
        return eviction_delay_s(usage.rate, downtime_s, waiting) / max(1, usage.replicas) + self._tasks_cost_s(candidate, model)

    def split_s(self, candidate: Candidate, model: str, cost_s: float) -> tuple[float, float]:
        """Split an eviction's cost into the delay to other users, and the delay to the user who waits for the load."""
        others_share = self._demand.others_share(model, self.now, self._estimates.model_service_s(candidate, model))
        tasks_s = self._tasks_cost_s(candidate, model)
        rate_s = max(0.0, cost_s - tasks_s)
        to_self_s = (1.0 - others_share) * rate_s
        if to_self_s:
            # That user sends nothing meanwhile, and later waits for at most one reload. The bound is smooth, so that the model with
            # the least demand is still the cheapest.
            load_s = self._estimates.loads.return_s(candidate, model)
            to_self_s = to_self_s * load_s / (to_self_s + load_s)
        return tasks_s + others_share * rate_s, to_self_s

    # --- arriving requests ---

    def _rate_cost_s(self, candidate: Candidate, model: str, usage: ModelUsage) -> float:
        """Return the delay to the requests that would arrive at the model's rate."""
        slots = candidate.slots_for(model)
        if usage.replicas <= 1:
            return_s = self._estimates.loads.return_s(candidate, model)
            is_queued = model in self._demand.queued_by_model
            active_share = 1.0 if is_queued else self._demand.active_share(model, self.now, pause_s=return_s)
            return swap_delay_s(active_share * usage.rate, return_s, usage.service_s, slots)
        busy_slots = usage.rate * usage.service_s
        other_slots = (usage.replicas - 1) * slots
        if busy_slots > self._tuning.spare_utilization * other_slots:
            return eviction_delay_s(usage.rate / usage.replicas, self._estimates.loads.return_s(candidate, model))
        if other_slots > self._tuning.few_slots:
            return 0.0
        # With few slots, requests wait well below full utilization.
        more_waiting = mean_waiting(busy_slots, other_slots) - mean_waiting(busy_slots, other_slots + slots)
        if more_waiting <= self._tuning.few_slots_extra_queue:
            return 0.0
        load_s = self._estimates.loads.return_s(candidate, model)
        return min(more_waiting * load_s, eviction_delay_s(usage.rate / usage.replicas, load_s))

    def _contention_cost_s(self, candidate: Candidate, model: str, usage: ModelUsage) -> float:
        """Return how much more the model's requests would delay each other on the other replicas, until this one could be back."""
        load = load_of(model, self._fleet, self._estimates, self.now)
        loss = load.delay(usage.replicas - 1) - load.delay(usage.replicas)
        return loss * self._estimates.loads.return_s(candidate, model) if loss > self._tuning.few_slots_extra_queue else 0.0

    def _useless(self, candidate: Candidate, model: str) -> AbstractSet[str]:
        """Return the places of the replicas that are too short for this one's prompts, or are stuck while another works.

        Those are ready replicas, and perhaps the candidate itself.
        """
        fleet = self._fleet
        stuck = fleet.stuck.of(model)
        if stuck and not fleet.working_count(model):
            stuck = frozenset()
        if not (too_short := self._too_short(candidate, model)):
            return stuck
        return stuck | {each.place for each in (candidate, *fleet.ready_on(model).values()) if each.node_id in too_short}

    def _too_short(self, candidate: Candidate, model: str) -> frozenset[str]:
        """Return the workers that cannot take the model's typical prompt, or the mean conversation that this worker holds."""
        contexts = self._fleet.contexts.of(model)
        if not contexts.shorter:
            return frozenset()
        typical = self._estimates.workloads.typical.get(model)
        status = candidate.state.models.get(model)
        work = NO_WORK if status is None or status.work is None else status.work
        held_tokens = work.conversation_tokens / work.conversations if work.conversations else 0.0
        too_short_for_held = contexts.too_short_for(held_tokens) - {candidate.node_id}
        return too_short_for_held | contexts.too_short_for(0.0 if typical is None else typical.prompt_tokens)

    # --- agents' tasks ---

    def tasks_delay_s(self, holds: Iterable[TaskHold]) -> float:
        """Return the total delay to the tasks that an eviction interrupts."""
        return math.fsum([hold.delay_s(self._tuning.turn_loads) for hold in holds])

    def _tasks_cost_s(self, candidate: Candidate, model: str) -> float:
        """Return the delay to the callers that the worker expects back. If another replica can serve them, they lose only their prefill."""
        if (tasks := self._tasks_on(candidate, model)) is None:
            return 0.0
        if (hold := self.hold_on(candidate, model)) is not None:
            return hold.delay_s(self._tuning.turn_loads)
        return self._expected_callers(candidate, model, tasks) * tasks.prefill_s

    def hold_on(self, candidate: Candidate, model: str) -> TaskHold | None:
        """Return the tasks that would have to wait for the model's return, or None if it has none or another replica can serve them."""
        tasks = self._tasks_on(candidate, model)
        if tasks is None:
            return None
        useless = self._useless(candidate, model)
        if any(place != candidate.place and place not in useless for place in self._fleet.ready_on(model)):
            return None
        if not (callers := self._expected_callers(candidate, model, tasks)):
            return None
        since = candidate.ready_since.get(model, -math.inf) if model in candidate.ready else math.inf
        return TaskHold(callers * (1 + tasks.priority), tasks.priority, tasks.reload_s + tasks.prefill_s, since)

    def _tasks_on(self, candidate: Candidate, model: str) -> AgentTasks | None:
        status = candidate.state.models.get(model)
        if status is None or status.tasks is None or not self._fleet.rules.apply("agent-turn"):
            return None
        return status.tasks

    def _expected_callers(self, candidate: Candidate, model: str, tasks: AgentTasks) -> float:
        """Count the callers that an eviction would delay. One that has announced nothing may be the very user who waits for the load."""
        if not tasks.inferred:
            return tasks.announced
        others_share = self._demand.others_share(model, self.now, self._estimates.model_service_s(candidate, model))
        return tasks.announced + others_share * tasks.inferred
