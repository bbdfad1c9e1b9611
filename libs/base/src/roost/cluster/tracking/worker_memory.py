"""Read a worker's host and per-GPU memory from its report, and work out which models could ever fit on that worker."""

from typing import Final

from roost.cluster.errors import ModelTooLarge
from roost.cluster.gpu_status import GPU_READY
from roost.cluster.memory.pools import FreeMemory, Holding, too_large
from roost.cluster.models.replicas import all_replicas
from roost.cluster.sizes import MAX_SIZE_BYTES
from roost.cluster.tracking.worker_entry import WorkerEntry, fits, unpinned_memory
from roost.cluster.worker_state import CatalogueModel, ModelStatus, WorkerState

UNLIMITED_BYTES: Final = MAX_SIZE_BYTES  # stands for a total that the worker does not report
_new_tuple: Final = tuple.__new__  # twice as fast as the NamedTuple constructor


def holding_of(model: ModelStatus | CatalogueModel) -> Holding:
    """Return the host and GPU memory that a loaded model uses, or that a model in the catalogue would need."""
    return _new_tuple(Holding, (model.size_bytes, model.footprint))


def empty_memory(state: WorkerState) -> FreeMemory:
    """Return the host and per-GPU memory that would be free if the worker had no model loaded. A worker without GPUs is one pool."""
    total_bytes = state.memory_capacity_bytes or UNLIMITED_BYTES
    capacities = [pool.capacity_bytes for pool in state.pools] or [total_bytes]
    return FreeMemory(total_bytes, capacities[0], capacities[1:])


def unused_memory(state: WorkerState) -> FreeMemory:
    """Return a worker's free host and per-GPU memory, according to its report."""
    total_bytes = (state.memory_capacity_bytes or UNLIMITED_BYTES) - state.memory_used_bytes
    free_bytes = [pool.capacity_bytes - pool.used_bytes for pool in state.pools] or [total_bytes]
    return FreeMemory(total_bytes, free_bytes[0], free_bytes[1:])


def used_ram_bytes(state: WorkerState) -> int:
    """Return the host RAM that a worker's models use."""
    return state.pools[0].used_bytes if state.pools else state.memory_used_bytes


def pinned_ram_bytes(state: WorkerState) -> int:
    """Return the host RAM that a worker's pinned models use."""
    if not state.pinned_bytes:
        return 0
    return sum([holding_of(status).host_bytes for status in all_replicas(state.models) if status.is_pinned])


def unpinned_pools(state: WorkerState) -> tuple[int, ...]:
    """Return the bytes on the host and on each GPU that pinned (never evicted) models do not use, in the order of `state.pools`."""
    if not state.pinned_bytes:
        return tuple([pool.capacity_bytes for pool in state.pools])
    if not state.pools:
        return ()
    free = empty_memory(state)
    for status in all_replicas(state.models):
        if status.is_pinned:
            free.give(holding_of(status), -1)
    return tuple([max(0, free_bytes) for free_bytes in (free.host, *free.cards)])


def fits_unpinned(wanted: Holding, unpinned: int, pools: tuple[int, ...]) -> bool:
    """Return whether a model that needs `wanted` fits in the worker's memory that pinned (never evicted) models do not use.

    `unpinned` is that memory's total in bytes. `pools` splits it into the host and then each GPU, and is empty without GPUs.
    """
    if not fits(wanted.size_bytes, unpinned):
        return False
    if not pools:
        return wanted.footprint is None or not wanted.footprint.gpus
    return FreeMemory(wanted.size_bytes, pools[0], list(pools[1:])).has_space_for(wanted)


def has_gained_memory(before: WorkerState, after: WorkerState) -> bool:
    """Return whether a worker has more room for models than in its previous report: in total, in host RAM or on any GPU.

    All memory counts as room, except that of pinned models, which are never evicted.
    """
    if unpinned_memory(after) > unpinned_memory(before):
        return True
    return bool(after.pools) and any(new > old for new, old in zip(unpinned_pools(after), unpinned_pools(before), strict=False))


def unusable_memory(entry: WorkerEntry) -> int:
    """Return the bytes of a worker's memory budget that no model can use, such as spare host RAM when all its models run on GPUs."""
    state = entry.state
    if not state.pools:
        return 0
    usable = sum([pool.capacity_bytes for pool in state.pools])
    if entry.catalogue is not None:
        usable -= max(0, state.pools[0].capacity_bytes - entry.catalogue.host_bytes)
    return max(0, state.memory_capacity_bytes - max(1, usable))


def has_gpu_for(entry: WorkerEntry, model: str) -> bool:
    """Return whether a worker would run the model on a GPU that works."""
    state = entry.state
    known = None if entry.catalogue is None else entry.catalogue.models.get(model)
    if known is not None and known.lacks_gpu:
        return False
    if known is not None and state.pools:
        return known.footprint is not None
    return state.gpu_state == GPU_READY or (bool(state.pools) and not state.gpu_state)


def has_lost_gpu_for(entry: WorkerEntry, model: str) -> bool:
    """Return whether a worker would run the model on a GPU, had it not lost them all."""
    known = None if entry.catalogue is None else entry.catalogue.models.get(model)
    return known is not None and known.lacks_gpu


def too_large_for(entry: WorkerEntry, model: CatalogueModel) -> ModelTooLarge | None:
    """Return a ModelTooLarge error if the model would not fit on the worker even with nothing else loaded. Otherwise return None.

    Per-GPU memory needs differ between workers, so they are checked only if this worker has reported its own model settings.
    """
    budget_bytes = entry.state.memory_capacity_bytes or UNLIMITED_BYTES
    if entry.catalogue is None:
        return too_large(model.name, Holding(model.size_bytes), budget_bytes, ())
    error = too_large(model.name, holding_of(model), budget_bytes, entry.state.pools)
    if error is not None and model.why_too_large:  # only the worker knows the remedy for its set-up
        error.args = (model.why_too_large,)
    return error
