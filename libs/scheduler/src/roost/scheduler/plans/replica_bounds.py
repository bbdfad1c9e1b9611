"""Keep each model's replica count between its configured minimum and maximum (the plan `bounds`)."""

from collections.abc import Collection, Iterator

from roost.cluster.replica import Replica
from roost.scheduler.plans.destinations import slots_beside
from roost.scheduler.plans.plan import Plan, PlanContext, PlannedAction, PlannedLoad, PlannedMigration
from roost.scheduler.state.candidate import Candidate


class EnforceReplicaBounds(Plan):
    """The `bounds` rule: keep each model's replica count between `min_copies` and `max_copies`, whatever the demand.

    A missing replica is loaded into free memory, or else where it costs least, without disturbing running requests. Workers with fewer
    replicas of the model come first. The least busy excess replica is removed once the others have slots for its requests.
    The default policy and the other rules also respect `max_copies`.

    Use bounds for known demand or licence limits. If the minimums together exceed the cluster's memory, those that came first stay.
    """

    def __init__(self, context: PlanContext) -> None:
        self._context = context

    @property
    def has_work(self) -> bool:
        return bool(self._context.fleet.bounded_models())

    def propose(self, queued_models: Collection[str], now: float) -> Iterator[PlannedAction]:  # noqa: ARG002
        fleet = self._context.fleet
        for model in fleet.bounded_models():
            replicas = fleet.replica_count(model.name)
            if replicas < model.min_copies:
                load = self._load(model.name, f"replica count {replicas} is below min_copies ({model.min_copies})")
                if load is not None:
                    yield load
            elif 0 < model.max_copies < replicas and fleet.has_ready(model.name):
                holders = fleet.ready_on(model.name).items()
                _, _, running, name = min(
                    (
                        each.state.models[model.name].is_pinned,
                        not fleet.lacks_gpu(each.node_id, model.name),
                        _running(each, model.name),
                        name,
                    )
                    for name, each in holders
                )
                if slots_beside(self._context, model.name, name) >= running:
                    yield PlannedMigration(name, model.name, f"replica count {replicas} is above max_copies ({model.max_copies})")

    def _load(self, model: str, why: str) -> PlannedLoad | None:
        """Return the load that evicts least, or None if every worker would have to wait for memory or break another minimum."""
        fleet, eviction = self._context.fleet, self._context.eviction
        options = []
        for candidate in fleet.loaders(model, eviction.fits_without_eviction):
            forecast = eviction.forecast_for(candidate, model)
            victims = self._victims(candidate, model)
            if victims is not None and forecast.memory_s <= 0:
                is_unwell = model in candidate.state.failing or fleet.lacks_gpu(candidate.node_id, model)
                is_short = candidate.node_id in fleet.contexts.of(model).shorter
                siblings = len(candidate.host.sibling_cards(candidate.replica_of(model)))
                rank = is_unwell, bool(victims), siblings, forecast.eviction_s, is_short, eviction.utilization(candidate), candidate.node_id
                options.append((rank, PlannedLoad(candidate.place, model, why, victims)))
        return min(options)[1] if options else None

    def _victims(self, candidate: Candidate, model: str) -> tuple[Replica, ...] | None:
        """Return the models that a load on this worker would evict, or None if they are needed for their own minimums."""
        eviction = self._context.eviction
        if eviction.fits_without_eviction(candidate, model):
            return ()
        allowed = [each for each in eviction.victims(candidate) if self._may_lose(candidate.host, each.replica.model)]
        victims = eviction.victims_for(candidate, model, allowed)
        return None if victims is None else tuple([each.replica for each in victims])

    def _may_lose(self, candidate: Candidate, model: str) -> bool:
        """Return whether a model has a replica beyond its minimum, or free memory on another machine to go to."""
        fleet, eviction = self._context.fleet, self._context.eviction
        if not fleet.min_replicas(model) or not fleet.is_at_min_replicas(model):
            return True
        own = fleet.sharing_ram_with(candidate)
        others = [each for group in fleet.groups_for(model) for each in group.members if each not in own and not each.has_or_loads(model)]
        return any(model not in each.state.failing and eviction.fits_without_eviction(each, model) for each in others)


def _running(candidate: Candidate, model: str) -> int:
    status = candidate.state.models[model]
    return status.in_flight + status.queued
