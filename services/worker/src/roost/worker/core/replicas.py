"""Find the replica for a request or load command that names none, or a missing or silent one. Schedulers make the real choice."""

from collections.abc import Callable, Sequence

from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import ModelSpec
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Residency, Stage

FindConversation = Callable[[Sequence[Replica]], Replica | None]
"""Returns which of some replicas has a request's conversation, or None."""


def replica_for(
    cache: ModelCache, spec: ModelSpec, number: int = 0, *, may_start: bool = False, find_conversation: FindConversation | None = None
) -> Replica:
    """Return the replica to use. `number` is the one that was asked for, or 0. Only `may_start` adds a second replica."""
    if number <= 1 and not cache.has_replicas:
        return Replica(spec.name)
    named = Replica(spec.name, number or 1)
    is_silent = (resident := cache.get(named)) is not None and resident.silent_since > 0
    if number and not is_silent and (cache.find(named) is not CacheResult.COLD_START or (may_start and can_start(cache, spec, named))):
        return named
    serving = cache.serving(spec.name)
    if len(serving) > 1 and find_conversation is not None and (holder := find_conversation([each.replica for each in serving])):
        return holder
    if serving:
        return least_busy(serving).replica
    replicas = cache.replicas_of(spec.name)
    return min(replicas, key=lambda each: cache.find(each) is CacheResult.COLD_START, default=Replica(spec.name))


def can_start(cache: ModelCache, spec: ModelSpec, replica: Replica) -> bool:
    """Return whether a replica is the model's only one, or has GPUs that neither its siblings nor pinned models keep from it."""
    if replica.number == 1 and cache.replicas_of(spec.name) in ([], [replica]):
        return True
    return spec.can_replicate and cache.fits_beside_pinned(replica, Holding(spec.memory_bytes, spec.footprint))


def restarting_sibling(cache: ModelCache, residency: Residency) -> Residency | None:
    """Return another replica of the model that is starting or about to restart. This one should not restart until that is ready."""
    for other in (*cache.waiting, *cache.resident) if cache.has_replicas else ():
        if other.model != residency.model or other.replica == residency.replica:
            continue
        awaits_memory = other.stage is Stage.WAITING and other.is_restart
        is_due = other.stage is Stage.READY and other.is_outdated and not (other.is_replaced or other.is_draining)
        if other.stage is Stage.LOADING or awaits_memory or is_due:
            return other
    return None


def least_busy(replicas: Sequence[Residency]) -> Residency:
    """Return the replica with the fewest requests for each of its slots."""
    return min(replicas, key=lambda each: len(each.leases) / max(1, each.max_parallel))
