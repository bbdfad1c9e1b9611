"""Find the replica for a request or load command that names none, or one that the worker lacks. Schedulers make the real choice."""

from collections.abc import Callable, Sequence

from roost.cluster.memory.pools import Holding
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.replica_names import replica_name
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.model_cache import ModelCache
from roost.worker.core.cache.residency import Residency

FindConversation = Callable[[Sequence[str]], str]
"""Returns which of some replicas has a request's conversation, or ""."""


def replica_for(
    cache: ModelCache, spec: ModelSpec, number: int = 0, *, may_start: bool = False, find_conversation: FindConversation | None = None
) -> str:
    """Return the name of the replica to use. `number` is the one that was asked for, or 0. Only `may_start` adds a second replica."""
    if number <= 1 and not cache.has_replicas:
        return spec.name
    named = replica_name(spec.name, number)
    if number and (cache.find(named) is not CacheResult.COLD_START or (may_start and can_start(cache, spec, named))):
        return named
    serving = cache.serving(spec.name)
    if len(serving) > 1 and find_conversation is not None and (name := find_conversation([each.name for each in serving])):
        return name
    if serving:
        return least_busy(serving).name
    names = cache.replica_names(spec.name)
    return min(names, key=lambda name: cache.find(name) is CacheResult.COLD_START, default=spec.name)


def can_start(cache: ModelCache, spec: ModelSpec, name: str) -> bool:
    """Return whether a replica is the model's only one, or has GPUs that neither its siblings nor pinned models keep from it."""
    if name == spec.name and cache.replica_names(spec.name) in ([], [name]):
        return True
    return spec.can_replicate and cache.fits_beside_pinned(name, Holding(spec.memory_bytes, spec.footprint))


def least_busy(replicas: Sequence[Residency]) -> Residency:
    """Return the replica with the fewest requests for each of its slots."""
    return min(replicas, key=lambda each: len(each.leases) / max(1, each.max_parallel))
