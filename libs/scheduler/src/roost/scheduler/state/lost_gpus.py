"""Skip the workers that have lost a model's GPU, while another worker has a GPU for it."""

from collections.abc import Set as AbstractSet

from roost.cluster.tracking.worker_memory import has_gpu_for
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet


def workers_without_gpu(fleet: Fleet, model: str, unusable: AbstractSet[str]) -> list[Candidate]:
    """Return the workers to skip, sorted by name. The request cannot go to those in `unusable` anyway."""
    lacking = fleet.lacking_gpu.get(model)
    if lacking is None:
        return []
    groups = fleet.groups_for(model)
    if not any(each.node_id not in unusable and has_gpu_for(each.entry, model) for group in groups for each in group.members):
        return []
    return [lacking[name] for name in sorted(lacking) if name not in unusable and lacking[name].group in groups]
