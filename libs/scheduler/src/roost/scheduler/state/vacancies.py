"""Find out whether a worker can start another replica of a model that it has already, and which number that gets."""

from roost.cluster.replica import MAX_REPLICAS_PER_WORKER, Replica
from roost.cluster.tracking.worker_memory import fits_unpinned, holding_of
from roost.scheduler.state.candidate import Candidate


def vacancy_on(worker: Candidate, model: str) -> Candidate | None:
    """Return the record of the worker's next replica of the model, or None if no evictions would leave it GPUs of its own.

    A sleeping replica comes first. There is none while another waits for memory, because that one's GPUs are not known yet.
    """
    catalogue = worker.entry.catalogue
    known = None if catalogue is None or not worker.has_several_gpus else catalogue.models.get(model)
    if known is None or not known.can_replicate:
        return None
    reported = {each.number: each for each in worker.statuses if each.name == model}
    if any(not each.size_bytes for each in reported.values()) or any(each.model == model for each in worker.unreported_loads()):
        return None
    asleep = sorted([each.number for each in worker.sleepers if each.model == model])
    number = next((each for each in (*asleep, *range(1, MAX_REPLICAS_PER_WORKER + 1)) if each not in reported), 0)
    replica = Replica(model, number)
    wanted = holding_of(known).avoiding(worker.sibling_cards(replica))
    return worker.record_of(replica) if number and fits_unpinned(wanted, worker.unpinned_bytes, worker.unpinned_pools) else None
