"""Extract from a worker's report the models in host memory and on each GPU, and GPU utilization, for status output and metrics."""

from typing import NamedTuple

from roost.cluster.memory.pools import Holding, MemoryPool
from roost.cluster.worker_state import GpuSource, ModelStatus, WorkerState


class PoolResident(NamedTuple):
    """A loaded model, and the bytes that it uses in one memory pool (the host's RAM or one GPU)."""

    status: ModelStatus
    size_bytes: int


class PoolUse(NamedTuple):
    """One memory pool of a worker (the host's RAM or one GPU) and the models that use it, sorted by name."""

    pool: MemoryPool
    is_gpu: bool
    models: tuple[PoolResident, ...]


def pool_uses(state: WorkerState) -> tuple[PoolUse, ...]:
    """Return the memory use of the worker's host RAM and then of each of its GPUs. Empty for a worker without GPUs."""
    if not state.pools:
        return ()
    held: list[list[PoolResident]] = [[] for _ in state.pools]
    for name in sorted(state.models):
        status = state.models[name]
        if host_bytes := Holding(status.size_bytes, status.footprint).host_bytes:
            held[0].append(PoolResident(status, host_bytes))
        if status.footprint is not None:
            for card, size_bytes in zip(status.footprint.cards, status.footprint.gpu_sizes, strict=False):
                held[card + 1].append(PoolResident(status, size_bytes))
    return tuple(PoolUse(pool, at > 0, tuple(held[at])) for at, pool in enumerate(state.pools))


def gpu_names(state: WorkerState, status: ModelStatus) -> tuple[str, ...]:
    """Return the names of the GPUs on which one of the worker's models runs."""
    return () if status.footprint is None else tuple(state.pools[card + 1].name for card in status.footprint.cards)


def measured_utilization(source: GpuSource, reported: float) -> float | None:
    """Return a worker's reported GPU utilization if it was measured on a real GPU, else None.

    A worker that cannot measure a GPU reports its share of busy slots. If the source is unknown, 0 is taken to mean no GPU.
    """
    return reported if source is GpuSource.NVML or (source is GpuSource.UNKNOWN and reported) else None
