"""Describe a worker's GPU memory, and choose how many GPUs a server other than llama.cpp takes. No IO."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from roost.cluster.memory.pools import MemoryPool
from roost.worker.gpu.devices import GpuDevice

# What vLLM and SGLang take of each GPU before they measure it, and so outside their fraction. Each is at most a share of a small GPU.
TORCH_BYTES, TORCH_SHARE = 100_000_000, 0.004  # by which PyTorch's context exceeds the usual one
NCCL_BYTES, NCCL_SHARE = 1_000_000_000, 0.04  # on each of several GPUs
_POWERS_OF_2: Final = (1, 2, 4, 8, 16, 32, 64)


@dataclass(frozen=True, slots=True)
class GpuSpace:
    """The GPU memory that a worker can give to models, in bytes."""

    capacities: Sequence[int]  # per GPU, largest first
    context_bytes: int  # each process's fixed overhead per GPU
    margin_bytes: int = 0  # a safety margin that the capacities exclude
    can_split: bool = True  # if false, a model gets 1 GPU unless it is configured for more
    runs_builtin: bool = True  # the built-in `llama-server` engine has GPU support
    totals: Sequence[int] = ()  # each GPU's whole memory, largest first

    @classmethod
    def of(cls, cards: Sequence[GpuDevice], *, runs_builtin: bool) -> GpuSpace:
        """Return the space of GPUs that nothing else uses."""
        context_bytes, margin_bytes = max(gpu.context_bytes for gpu in cards), min(gpu.margin_bytes for gpu in cards)
        can_split = not any(gpu.is_mig for gpu in cards)  # a CUDA process uses one MIG instance
        totals = sorted([gpu.total_bytes for gpu in cards], reverse=True)
        return cls(totals, context_bytes, margin_bytes, can_split, runs_builtin, totals)

    def with_pools(self, pools: Sequence[MemoryPool]) -> GpuSpace:
        """Return the space with the capacities of a measurement, whose first pool is the host's."""
        return replace(self, capacities=sorted((pool.capacity_bytes for pool in pools[1:]), reverse=True))

    @property
    def max_gpus(self) -> int:
        return len(self.capacities) if self.can_split else 1

    def capacity_of(self, gpus: int) -> int:
        """Return the usable bytes per GPU for a model that is split evenly over `gpus` GPUs, or 0 if the worker has fewer GPUs."""
        return self.capacities[gpus - 1] if 0 < gpus <= len(self.capacities) else 0

    def whole_gpus(self, gpus: int) -> Sequence[int]:
        """Return the capacities of the GPUs that count as whole ones for a model that takes `gpus` of them, largest first.

        Equal GPUs seldom have the same capacity to the byte, so a difference within the margin does not count.
        """
        return [each for each in self.capacities if each >= self.capacity_of(gpus) - self.margin_bytes]

    def whole_bytes(self, gpus: int) -> int:
        """Return the usable bytes per GPU for a server that takes `gpus` whole GPUs, or 0 if the worker has fewer."""
        return min(self.whole_gpus(gpus)) if self.capacity_of(gpus) else 0

    def total_of(self, gpus: int) -> int:
        """Return the whole memory of the smallest of the `gpus` largest GPUs."""
        return self.totals[gpus - 1] if gpus <= len(self.totals) else self.capacity_of(gpus) + self.margin_bytes

    def beside_fraction(self, gpus: int) -> int:
        """Return what vLLM or SGLang takes of each of its GPUs beyond its fraction and `context_bytes`."""
        capacity = self.capacity_of(gpus)
        nccl_bytes = min(NCCL_BYTES, NCCL_SHARE * capacity) if gpus > 1 else 0
        return int(min(TORCH_BYTES, TORCH_SHARE * capacity) + nccl_bytes)


def server_gpus(size_bytes: int, space: GpuSpace, *, can_split: bool, can_pipeline: bool = False) -> int:
    """Return how many GPUs a model server of `size_bytes` needs, or the count that holds the most if none is enough.

    A power of 2 comes first, since tensor parallelism is faster than the pipeline that any other count needs.
    """
    most_gpus = max(1, space.max_gpus) if can_split else 1
    counts = [count for count in _POWERS_OF_2 if count <= most_gpus]
    if can_pipeline:
        counts += [count for count in range(1, most_gpus + 1) if count not in _POWERS_OF_2]

    def held_bytes(count: int) -> int:
        return count * (space.capacity_of(count) - space.context_bytes)

    return next((count for count in counts if size_bytes <= held_bytes(count)), max(counts, key=held_bytes))


def pipeline_stages(gpus: int, heads: int, kv_heads: int, *, is_stated: bool) -> int:
    """Return into how many stages a server's layers are divided, so that the GPUs of each stage divide its attention heads (0: unknown).

    A stage has a power of 2 of GPUs, which also divides a model's other dimensions. A count that the user `is_stated` needs no stages
    if it divides the heads.
    """
    divides_heads = heads % gpus == 0 and (kv_heads % gpus == 0 or gpus % kv_heads == 0)
    if is_stated and divides_heads:
        return 1
    return gpus // math.gcd(gpus, heads, _POWERS_OF_2[-1])
