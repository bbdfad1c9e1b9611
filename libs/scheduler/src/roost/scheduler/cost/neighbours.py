"""Count the requests that would compute on the same device as a new one. Only those slow each other.

A device is a GPU, or a machine's CPU, which several workers may share. A model on an external server is on no device of its worker.
"""

from collections.abc import Set as AbstractSet

from roost.cluster.memory.pools import Footprint
from roost.cluster.replica import Replica
from roost.cluster.worker_state import ModelStatus
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.state.fleet import Fleet


def running_beside(fleet: Fleet, worker: Candidate, replica: Replica, wanted: Footprint | None) -> float:
    """Count the requests, running or about to, on the device that a replica has on a worker. If it is not there, it would take `wanted`."""
    status = worker.status_of(replica)
    if status is not None and len(worker.statuses) == 1 and not worker.state.shared_ram_id:
        return worker.outstanding
    footprint = wanted if status is None or status.footprint is None else status.footprint
    if fleet.is_external(replica.model):
        return _count(worker, {replica: 1.0})
    is_on_cpu = footprint is None or not footprint.gpus
    workers = fleet.sharing_ram_with(worker) if is_on_cpu else (worker,)
    return sum([_count(each, _shares(fleet, each, replica, footprint)) for each in workers if each.outstanding])


def requests_if_alone(worker: Candidate, replica: Replica) -> int:
    """Return the result of `running_beside` quickly for a replica that has its GPUs to itself, and -1 for any other."""
    if not worker.has_several_gpus or replica not in _unshared(worker) or worker.unreported_loads():
        return -1
    status = worker.status_of(replica)
    return -1 if status is None else status.in_flight + status.queued + worker.reserved.count_for(replica)


def _unshared(worker: Candidate) -> AbstractSet[Replica]:
    """Return the replicas that have their GPUs to themselves, if the report has each one's requests. Gossip does not."""
    if worker.unshared is not None:
        return worker.unshared
    state = worker.state
    first_user: dict[int, Replica] = {}
    shared: set[Replica] = set()
    requests = 0
    for status in worker.statuses:
        replica = status.replica
        requests += status.in_flight + status.queued
        for card in () if status.footprint is None else status.footprint.cards:
            if first_user.setdefault(card, replica) is not replica:
                shared.update((replica, first_user[card]))
    is_exact = requests == state.busy_slots + state.queue_depth
    return worker.cache_unshared(set(first_user.values()) - shared if is_exact else set())


def requests_for(candidate: Candidate, model: str) -> float:
    """Count a model's requests on a worker: running, queued or on their way."""
    return _count(candidate, {candidate.replica_of(model): 1.0})


def shares_cores(fleet: Fleet, candidate: Candidate, model: str) -> bool:
    """Return whether a replica on this worker would compute on the same cores as one that the model has already."""
    if not candidate.state.shared_ram_id or candidate.state.pools or fleet.is_external(model):
        return False
    return any(each is not candidate and each.has_or_loads(model) for each in fleet.sharing_ram_with(candidate))


def _shares(fleet: Fleet, worker: Candidate, replica: Replica, footprint: Footprint | None) -> dict[Replica, float]:
    """Return, for each of the worker's busy replicas, the chance that it is on the device."""
    shares = {replica: 1.0}
    gpus = max(1, len(worker.state.pools) - 1)
    for other in {*worker.reserved.by_replica(), *[each.replica for each in worker.statuses if each.in_flight or each.queued]}:
        if other != replica and not fleet.is_external(other.model):
            status = worker.status_of(other)
            shares[other] = 1.0 if status is None else _overlap(footprint, status.footprint, gpus)
    return shares


def _overlap(own: Footprint | None, other: Footprint | None, gpus: int) -> float:
    if own is None or not own.gpus:
        return float(other is None or not other.gpus)
    if other is None or not other.gpus:
        return 0.0
    if own.cards and other.cards:
        return float(not set(own.cards).isdisjoint(other.cards))
    return min(1.0, own.gpus * other.gpus / gpus)


def _count(worker: Candidate, shares: dict[Replica, float]) -> float:
    """Divide a worker's requests among its models, and add up `shares` of those. Gossip gives only their total, and the busy models."""
    weights = {status.replica: _weight(status) for status in worker.statuses if status.in_flight or status.queued}
    reported = worker.state.busy_slots + worker.state.queue_depth
    reserved = sum([shares.get(each.replica, 0.0) for each in worker.reserved.open.values()])
    if not weights:
        return reported + reserved
    return reserved + reported * sum([weight * shares.get(name, 0.0) for name, weight in weights.items()]) / sum(weights.values())


def _weight(status: ModelStatus) -> float:
    requests = status.in_flight + status.queued
    if requests > 1 or status.is_lone or status.work is None:
        return requests
    return max(requests, status.work.conversations)
