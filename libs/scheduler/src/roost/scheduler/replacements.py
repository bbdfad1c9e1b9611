"""Choose where to load replacements for the replicas of a worker that is about to stop. Nothing is evicted for one."""

from collections.abc import Collection, Mapping

from roost.cluster.readiness import LEAVING
from roost.cluster.worker_state import WorkerState
from roost.scheduler.plans.plan import PlanContext, PlannedLoad
from roost.scheduler.state.candidate import Candidate


def replicas_to_keep(context: PlanContext, leaving: WorkerState) -> dict[str, int]:
    """Return how many replicas each of the worker's models should have without it: all of a busy one, and otherwise its minimum or 1."""
    fleet, wanted = context.fleet, {}
    for model in leaving.ready_models:
        if not fleet.is_external(model):
            count, is_busy = len(fleet.ready_on(model)), leaving.models[model].in_flight > 0
            wanted[model] = max(1, count if is_busy else min(count, fleet.min_replicas(model)))
    return wanted


def next_replacements(
    context: PlanContext, leaving: WorkerState, wanted: Mapping[str, int], tried: Collection[PlannedLoad]
) -> list[PlannedLoad]:
    """Return the loads to run now. A machine gets one at a time, since only its next report shows what memory is left."""
    loads: dict[str, PlannedLoad] = {}
    for model, count in wanted.items():
        missing = count - sum([_stays(each, leaving) for each in context.fleet.ready_on(model).values()])
        for candidate in _targets(context, leaving, model):
            load, machine = PlannedLoad(candidate.place, model), candidate.state.shared_ram_id or candidate.node_id
            if missing > 0 and load not in tried and machine not in loads:
                loads[machine] = load
                missing -= 1
    return list(loads.values())


def last_replicas(context: PlanContext, leaving: WorkerState) -> list[PlannedLoad]:
    """Return each replica that will be the only one of a model of the worker."""
    fleet = context.fleet
    places = {model: [place for place, each in fleet.ready_on(model).items() if _stays(each, leaving)] for model in leaving.ready_models}
    return [PlannedLoad(each[0], model) for model, each in places.items() if len(each) == 1 and not fleet.is_external(model)]


def _stays(candidate: Candidate, leaving: WorkerState) -> bool:
    return candidate.node_id != leaving.node_id and candidate.state.readiness != LEAVING


def _targets(context: PlanContext, leaving: WorkerState, model: str) -> list[Candidate]:
    """Return the loads in progress, and then the workers with free memory, the emptiest first."""
    fleet, eviction = context.fleet, context.eviction
    needs_gpu = bool((footprint := leaving.models[model].footprint) and footprint.gpus)
    able = [
        each
        for each in (fleet.loaders(model, eviction.fits_without_eviction) if fleet.can_add_replica(model) else ())
        if model not in each.state.failing
        and not (needs_gpu and (not each.state.pools or fleet.lacks_gpu(each.node_id, model)))
        and eviction.fits_without_eviction(each, model)
        and not eviction.shared_ram.lacks_ram(each.host, model)
    ]
    able.sort(key=lambda each: (each.state.memory_used_bytes, each.node_id))
    return [each for each in (*fleet.loading_on(model).values(), *able) if _stays(each, leaving)]
