"""Find destinations for migrating a model's requests: workers that have it ready, or can load it at no eviction cost."""

from __future__ import annotations

from roost.placement.plans.plan import PlanContext
from roost.placement.state.candidate import Candidate


def free_slots(candidate: Candidate, model: str) -> int:
    """Count the requests for a resident model that the worker could start immediately."""
    status = candidate.state.models[model]
    free = candidate.state.slots - candidate.outstanding
    return min(free, status.max_parallel - status.in_flight) if status.max_parallel else free


def slots_elsewhere(ground: PlanContext, model: str, but: str = "") -> int:
    """Count the free slots for the model on all workers that have it ready, except `excluding`."""
    return sum(max(0, free_slots(other, model)) for name, other in ground.fleet.ready_on(model).items() if name != but)


def home_for(ground: PlanContext, model: str, requests: int, but: str = "") -> str:
    """Return the worker with the most free slots (at least `requests`) that can load the model at no eviction cost; empty if none."""
    if not ground.fleet.may_copy(model):
        return ""
    homes = [
        (candidate.state.slots - candidate.outstanding, candidate.node_id)
        for group in ground.fleet.groups_for(model)
        for candidate in group.members
        if candidate.node_id != but and _could_load(ground, candidate, model)
    ]
    free, name = max(homes, default=(0, ""))
    return name if free >= requests else ""


def _could_load(ground: PlanContext, candidate: Candidate, model: str) -> bool:
    if model in candidate.state.models or model in candidate.reserved.by_model:
        return False
    return ground.rooms.estimates.size_bytes(candidate, model) <= ground.rooms.unmissed_bytes(candidate)
