"""Describe a worker's GPU memory, and choose how many GPUs a server other than llama.cpp takes. No IO."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from roost.cluster.memory.pools import MemoryPool
from roost.worker.gpu.devices import GpuDevice


@dataclass(frozen=True, slots=True)
class GpuSpace:
    """The GPU memory that a worker can give to models, in bytes."""

    capacities: Sequence[int]  # per GPU, largest first
    context_bytes: int  # each process's fixed overhead per GPU
    margin_bytes: int = 0  # a safety margin that the capacities exclude
    can_split: bool = True  # if false, a model gets 1 GPU unless it is configured for more
    runs_builtin: bool = True  # the built-in `llama-server` engine has GPU support

    @classmethod
    def of(cls, cards: Sequence[GpuDevice], *, runs_builtin: bool) -> GpuSpace:
        """Return the space of GPUs that nothing else uses."""
        context_bytes, margin_bytes = max(gpu.context_bytes for gpu in cards), min(gpu.margin_bytes for gpu in cards)
        can_split = not any(gpu.is_mig for gpu in cards)  # a CUDA process uses one MIG instance
        return cls([gpu.total_bytes for gpu in cards], context_bytes, margin_bytes, can_split, runs_builtin)

    def with_pools(self, pools: Sequence[MemoryPool]) -> GpuSpace:
        """Return the space with the capacities of a measurement, whose first pool is the host's."""
        return replace(self, capacities=sorted((pool.capacity_bytes for pool in pools[1:]), reverse=True))

    @property
    def max_gpus(self) -> int:
        return len(self.capacities) if self.can_split else 1

    def capacity_of(self, gpus: int) -> int:
        """Return the usable bytes per GPU for a model that is split evenly over `gpus` GPUs, or 0 if the worker has fewer GPUs."""
        return self.capacities[gpus - 1] if 0 < gpus <= len(self.capacities) else 0


def server_gpus(size_bytes: int, space: GpuSpace, *, can_split: bool) -> int:
    """Return how many GPUs a model server of `size_bytes` needs. The count is a power of 2, as tensor parallelism requires."""
    counts = [count for count in (1, 2, 4, 8, 16, 32, 64) if count <= space.max_gpus and (can_split or count == 1)]
    fitting = (count for count in counts if -(-size_bytes // count) + space.context_bytes <= space.capacity_of(count))
    return next(fitting, counts[-1] if counts else 1)
