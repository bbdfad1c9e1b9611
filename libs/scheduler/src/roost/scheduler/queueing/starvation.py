"""Compute the starvation deadline: how long requests may queue before their model must be loaded, even if that delays others.

If all models fit in memory, the deadline is a few load times. Otherwise models take turns in memory, and the deadline is at least the time
for every model to get a turn. With a shorter one, workers would do nothing but swap models. The deadline grows to several such cycles as
memory gets scarcer, but always falls before the queue timeout.
"""

import math

from roost.scheduler.cost.estimates import WaitEstimator
from roost.scheduler.cost.queueing_theory import drain_s
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning

CACHE_TTL_S = 0.5  # how long the model counts are reused


def deadline_s(
    load_s: float, service_s: float, slots: int, oversubscription: float, stretches_to_s: float, *, tuning: Tuning = DEFAULT_TUNING
) -> float:
    """Return the most seconds that a request may queue before its model must be loaded, so that no model starves.

    When memory is short, models take turns, and the result allows time for each to get a turn. `oversubscription` is the number of models
    in use divided by the number that fit. A safety margin is added, but does not raise the result above `stretches_to_s`.
    """
    cycle_s = oversubscription * ((1.0 + tuning.residency_loads) * load_s + drain_s(service_s, slots))
    cycles = 1.0 + (tuning.starvation_max_cycles - 1.0) * min(1.0, oversubscription - 1.0)
    return max(tuning.starvation_min_s, tuning.starvation_min_loads * load_s, cycle_s, min(cycles * cycle_s, stretches_to_s))


class StarvationDeadlines:
    """Computes how long each model's queue may wait before the model must be loaded, from how many models compete for memory."""

    def __init__(self, fleet: Fleet, estimates: WaitEstimator) -> None:
        self._tuning = fleet.tuning
        self._fleet = fleet
        self._estimates = estimates
        self._as_of = -math.inf
        self._loaded: set[str] = set()
        self._model_capacity = 0.0
        self._all_fit = True

    def deadline_s(self, model: str, waiting: int, longest_wait_s: float, now: float) -> float:
        """Return the seconds that the model's requests may queue before the model must be loaded.

        `waiting` is the number of models with queued requests. `longest_wait_s` is the timeout of a queued request.
        """
        for group in self._fleet.groups_for(model):
            candidate = group.members[0]
            if not 0 <= now - self._as_of <= CACHE_TTL_S:
                self._count(now)
            oversubscription = (len(self._loaded) + waiting) / max(1.0, self._model_capacity)
            load_s, service_s = self._estimates.loads.replica_load_s(candidate, model), self._estimates.model_service_s(candidate, model)
            stretches_to_s = 0.0 if self._all_fit else self._tuning.starvation_stretch_share * longest_wait_s
            fair_s = deadline_s(load_s, service_s, candidate.slots_for(model), oversubscription, stretches_to_s, tuning=self._tuning)
            return min(fair_s, self._tuning.starvation_latest_share * longest_wait_s)
        return self._tuning.starvation_min_s

    def turn_s(self, model: str) -> float:
        """Return the least time for which a load of the model holds memory: the load and 1 response. 0.0 if no worker can load it."""
        for group in self._fleet.groups_for(model):
            return self._estimates.loads.replica_load_s(group.members[0], model) + self._estimates.model_service_s(group.members[0], model)
        return 0.0

    def _count(self, now: float) -> None:
        """Count the loaded models, and estimate from their mean size how many fit in the cluster."""
        self._as_of, self._loaded, self._model_capacity = now, set(), 0.0
        for candidate in self._fleet.candidates():
            models, capacity = candidate.statuses, candidate.state.memory_capacity_bytes - candidate.unusable_bytes
            used_bytes = sum(status.size_bytes for status in models)
            own_capacity = max(1.0, len(models) * capacity / used_bytes if used_bytes and capacity else len(models))
            self._model_capacity += own_capacity * self._fleet.memory_share(candidate)
            self._loaded.update(candidate.ready)
        self._all_fit = len(self._loaded.union(self._estimates.demand.queued_by_model)) <= self._model_capacity
