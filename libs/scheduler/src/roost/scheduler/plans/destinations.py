"""Find destinations for migrating a model's requests: workers that have it ready, or can load it at no eviction cost."""

from roost.scheduler.plans.plan import PlanContext
from roost.scheduler.state.candidate import Candidate


def slots_elsewhere(context: PlanContext, model: str, excluding: str = "") -> int:
    """Count the free slots for the model on all workers that have it ready, except `excluding` and those that have lost their GPU."""
    return _free_slots(context, model, [each for each in context.fleet.ready_on(model).values() if each.node_id != excluding])


def slots_beside(context: PlanContext, model: str, place: str) -> int:
    """Like `slots_elsewhere`, but leave out only one replica, and not its whole worker."""
    return _free_slots(context, model, [each for each in context.fleet.ready_on(model).values() if each.place != place])


def _free_slots(context: PlanContext, model: str, replicas: list[Candidate]) -> int:
    return sum([max(0, each.free_slots_for(model)) for each in replicas if not context.fleet.lacks_gpu(each.node_id, model)])


def load_destination(context: PlanContext, model: str, requests: int, excluding: str = "") -> str:
    """Choose a worker to load the model and take `requests` migrating requests; return "" if none has that many free slots.

    Among the workers that can load it without a costly eviction, the one with the most free slots wins.
    """
    if not context.fleet.can_add_replica(model):
        return ""
    options = [
        (candidate.state.slots - candidate.outstanding, candidate.node_id)
        for group in context.fleet.groups_for(model)
        for candidate in group.members
        if not context.fleet.lacks_gpu(candidate.node_id, model)
        if candidate.node_id != excluding and not candidate.has_or_loads(model) and context.eviction.fits_at_no_cost(candidate, model)
    ]
    free, name = max(options, default=(0, ""))
    return name if free >= requests else ""
