"""Accumulate, per model, the time that requests wait for a slot although the model is ready or loading somewhere."""

import math
from dataclasses import dataclass

from roost.cluster.catalogue import MAX_MODELS
from roost.cluster.decision import PlacementRequest
from roost.scheduler.plans.plan import PlanContext
from roost.scheduler.policies.choice import Choice, Deferral


@dataclass(slots=True)
class QueueingDelay:
    """The total time that one model's requests have recently spent queued, used to decide when to add a replica.

    Counting began at time `since`. The sum `total_s` decays exponentially and was last updated at `as_of`. `next_check_at` is the earliest
    time to consider a replica again.
    """

    since: float
    as_of: float
    total_s: float = 0.0
    next_check_at: float = -math.inf

    def describe(self, now: float) -> str:
        """Describe the queueing delay in words, for the reason shown with a model load."""
        return f"requests waited {self.total_s:.1f} s in total over {now - self.since:.1f} s"


class QueueingDelays:
    """Tracks each model's accumulated queueing delay."""

    def __init__(self, context: PlanContext) -> None:
        self._fleet, self._costs, _ = context
        self._delays: dict[str, QueueingDelay] = {}

    def add(self, request: PlacementRequest, choice: Choice | Deferral, backlog: int, now: float) -> QueueingDelay | None:
        """Add the request's expected queueing time to its model's total, and return the total. Return None if it will not queue."""
        waits_s = self._waits_s(request.model, choice, backlog)
        return self.record(request, waits_s, now) if waits_s > 0 else None

    def record(self, request: PlacementRequest, waits_s: float, now: float) -> QueueingDelay:
        """Add `waits_s` to the total of the request's model, and return the total."""
        model = request.model
        delay = self._delays.get(model)
        if delay is None:
            if len(self._delays) >= MAX_MODELS:
                self._delays.clear()
            delay = self._delays[model] = QueueingDelay(now, now)
        delay.total_s = delay.total_s * math.exp((delay.as_of - now) / self._costs.demand.window_s) + (1 + request.priority) * waits_s
        delay.as_of = now
        return delay

    def reset(self, model: str, now: float) -> None:
        """Reset the model's accumulated queueing delay, after a replica was added to reduce it."""
        self._delays[model] = QueueingDelay(now, now)

    def load_s(self, model: str) -> float:
        """Return the model's expected load time; infinite if no worker can load it."""
        for group in self._fleet.groups_for(model):
            return self._costs.estimates.loads.replica_load_s(group.members[0], model)
        return math.inf

    def _waits_s(self, model: str, choice: Choice | Deferral, backlog: int) -> float:
        """Return how long a request is expected to queue for the model's replicas; 0.0 if the model is not loaded or loading anywhere."""
        cost, fleet = choice.cost, self._fleet
        ready, loading = fleet.ready_on(model), fleet.loading_on(model)
        holder = next(iter(ready.values()), None) or next(iter(loading.values()), None)
        if cost is None or holder is None or model in holder.fetching:  # another replica would have to wait for the same files
            return 0.0
        waits_s = cost.queue_s
        would_load = isinstance(choice, Deferral) and choice.replicate_to  # the slot wait exceeds even a load
        joins = not ready and len(loading) == 1  # a replica cannot shorten this wait, but it signals growing demand
        if would_load or joins:
            waits_s += cost.load_s
        if backlog:
            waits_s += (
                backlog * self._costs.estimates.model_service_s(holder, model) / (holder.slots_for(model) * (len(ready) + len(loading)))
            )
        return waits_s
