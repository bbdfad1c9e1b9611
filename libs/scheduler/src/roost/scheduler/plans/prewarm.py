"""Two scheduling rules: `prewarm` loads a model just before its next expected request, and `release` unloads an idle model."""

from collections.abc import Collection, Iterator
from itertools import islice

from roost.cluster.replica import Replica
from roost.scheduler.plans.migration import MAX_WORKERS_CHECKED
from roost.scheduler.plans.plan import Plan, PlanContext, PlannedAction, PlannedLoad, PlannedMigration
from roost.scheduler.state.candidate import Candidate

MAX_MODELS_PER_POLL = 4  # per poll; loads take longer than the poll interval


class Prewarm(Plan):
    """The `prewarm` rule: load a model shortly before its next expected request.

    It acts when a model's idle gaps are regular and the load is likely to avoid a cold start (`IdleGaps`). The model goes into free memory,
    or first evicts an idle model that is much less likely to be requested. Workers with a load in progress are skipped.

    It suits periodic traffic with long gaps. When a pattern stops, each model is loaded once in vain. Schedulers that see only part of the
    demand overestimate gaps. With random arrivals it does no better than the eviction order.
    """

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._context = context

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:
        fleet, costs, forecaster = self._context
        if queued_models:  # queued requests get the loaders first
            return
        taken: set[str] = set()
        for model, until in islice(forecaster.prewarm_candidates(fleet, costs, now), MAX_MODELS_PER_POLL):
            idle = [
                candidate
                for group in fleet.groups_for(model)
                for candidate in group.members
                if candidate.node_id not in taken and not candidate.is_loading and not candidate.unreported_loads()
            ]
            targets = [candidate for candidate in idle if costs.eviction.fits_without_eviction(candidate, model)]
            if targets:
                target = min(targets, key=lambda each: (costs.eviction.utilization(each), each.node_id))
                taken.add(target.node_id)
                yield PlannedLoad(target.node_id, model, "a request for it is expected soon")
                continue
            for candidate in idle[:MAX_WORKERS_CHECKED]:
                evicted = self._unlikely_victim(candidate, model, now, until)
                if evicted is not None:
                    taken.add(candidate.node_id)
                    yield PlannedMigration(
                        candidate.record_of(evicted).place, evicted.model, f"{model} is more likely to be requested soon"
                    )
                    break

    def _unlikely_victim(self, candidate: Candidate, model: str, now: float, until: float) -> Replica | None:
        """Return an idle replica to evict from the worker so that `model` fits, or None. It must be much less likely to get a request."""
        _, costs, forecaster = self._context
        most = forecaster.request_probability(model, now, until) / self._tuning.prewarm_likelihood_ratio
        probabilities = [
            (forecaster.request_probability(victim.replica.model, now, until), victim.replica)
            for victim in costs.eviction.victims(candidate)
            if not victim.is_protected
            and not candidate.reserved.count_for(victim.replica)
            and costs.eviction.victims_for(candidate, model, (victim,)) is not None
        ]
        probability, evicted = min(probabilities, default=(1.0, None))
        return evicted if probability <= most else None


class Release(Plan):
    """The `release` rule: scale an idle model to zero once keeping its last replica is no longer worth the memory.

    Without it, a model stays until its memory is needed. The keep-alive time is learned from the model's idle gaps (`IdleGaps`). A model is
    kept if it has `min_copies`, is expected back soon, or has no usage history. It must qualify for `release_steady_loads` without a
    break, which prevents flapping.

    It suits machines where free memory has value. A model that returns after an unusually long gap gets a cold start.
    """

    def __init__(self, context: PlanContext) -> None:
        self._tuning = context.fleet.tuning
        self._context = context
        self._since: dict[str, float] = {}

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:
        fleet, costs, forecaster = self._context
        kept = {model.name for model in fleet.bounded_models() if model.min_copies}
        idle = {
            model: idle_s
            for model, idle_s in forecaster.past_keep_alive(fleet, costs, now)
            if model not in kept and model not in queued_models and fleet.replica_count(model) == 1
        }
        self._since = {model: min(now, self._since.get(model, now)) for model in idle}
        steady_s = costs.estimates.loads.duration_s(self._tuning.release_steady_loads, self._tuning.release_steady_s)
        for model, since in self._since.items():
            if now - since < steady_s:
                continue
            for node_id, candidate in fleet.ready_on(model).items():
                if not candidate.state.models[model].is_pinned and model not in candidate.reserved.by_model:
                    yield PlannedMigration(node_id, model, f"idle for {idle[model]:.0f} s, and no request is expected soon")
