"""Find out whether a worker can wake or start another replica of a model that it has already, and which number that gets."""

from itertools import islice

from roost.cluster.replica import MAX_REPLICAS_PER_WORKER, Replica
from roost.cluster.tracking.worker_memory import fits_unpinned, holding_of
from roost.scheduler.state.candidate import Candidate


def vacancies_on(worker: Candidate, model: str) -> list[Candidate]:
    """Return the records of the model's sleeping replicas on the worker, and then of its next one, if evictions could leave them GPUs.

    There are none while another waits for memory, because that one's GPUs are not known yet.
    """
    catalogue = worker.entry.catalogue
    known = None if catalogue is None or not worker.has_several_gpus else catalogue.models.get(model)
    if known is None or not known.can_replicate:
        return []
    reported = {each.number: each for each in worker.statuses if each.name == model}
    if any(not each.size_bytes for each in reported.values()) or any(each.model == model for each in worker.unreported_loads()):
        return []
    asleep = sorted([each.number for each in worker.sleepers if each.model == model and each.number not in reported])
    unused = (each for each in range(1, MAX_REPLICAS_PER_WORKER + 1) if each not in reported and each not in asleep)
    replicas = [Replica(model, number) for number in (*asleep, *islice(unused, 1))]
    wanted = {each: holding_of(known).avoiding(worker.sibling_cards(each)) for each in replicas}
    return [worker.record_of(each) for each in replicas if fits_unpinned(wanted[each], worker.unpinned_bytes, worker.unpinned_pools)]
