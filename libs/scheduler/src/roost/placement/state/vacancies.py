"""Find out whether a worker can start another replica of a model that it has already, and which number that gets."""

from roost.cluster.models.replica_names import MAX_REPLICAS_PER_WORKER, model_of, replica_name
from roost.cluster.tracking.worker_memory import fits_unpinned, holding_of
from roost.placement.state.candidate import Candidate


def vacancy_on(worker: Candidate, model: str) -> Candidate | None:
    """Return the record of the worker's next replica of the model, or None if no evictions would leave it GPUs of its own.

    A sleeping replica comes first. There is none while another waits for memory, because that one's GPUs are not known yet.
    """
    catalogue = worker.entry.catalogue
    known = None if catalogue is None or len(worker.unpinned_pools) <= 2 else catalogue.models.get(model)
    if known is None or not known.can_replicate:
        return None
    models = worker.state.models
    taken = [name for name in (*models, *worker.reserved.by_model) if model_of(name) == model]
    if any(name not in models or not models[name].size_bytes for name in taken):
        return None
    asleep = [name for name in worker.sleepers if model_of(name) == model and name not in taken]
    unused = (name for number in range(1, MAX_REPLICAS_PER_WORKER + 1) if (name := replica_name(model, number)) not in taken)
    name = min(asleep) if asleep else next(unused, "")
    if not name or not fits_unpinned(holding_of(known).avoiding(worker.sibling_cards(name)), worker.unpinned_bytes, worker.unpinned_pools):
        return None
    return worker.replica(name)
