"""Choose how many GPUs a model takes, and how much of each. No IO.

A model takes the fewest GPUs that hold it. llama.cpp can also keep some layers on the host, if even all GPUs are too small. The choice
ignores the models that are currently loaded, because they can be evicted.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from roost.cluster.memory.pools import Footprint, MemoryPool
from roost.worker.engines.gguf.memory import ALL_LAYERS
from roost.worker.gpu.devices import GpuDevice


@dataclass(frozen=True, slots=True)
class Layout:
    """How a model's memory is divided between GPUs and host RAM, and how many layers llama.cpp offloads to GPUs (0 for other servers)."""

    footprint: Footprint
    layers: int = 0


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


@dataclass(frozen=True, slots=True)
class LayerSizes:
    """The weights of a GGUF model in bytes: each block in order, and the output layer."""

    blocks: Sequence[int]
    output: int


@dataclass(frozen=True, slots=True)
class LlamaNeeds:
    """The parts of a GGUF model's memory use under llama.cpp, in bytes."""

    weights: int  # the whole file
    input: int  # the token embeddings
    kv_cache: int  # of all blocks
    blocks: int  # the number of transformer blocks
    compute: int  # scratch memory on each GPU
    projector: int  # the multimodal projector, on the first GPU
    process: int  # overhead and context checkpoints, on the host
    read_layers: Callable[[], LayerSizes]  # called only if the model must be split across devices


def llama_footprint(needs: LlamaNeeds, gpus: int, layers: int, context_bytes: int, factor: float = 1.0) -> Footprint:
    """Estimate a llama.cpp model's host RAM and memory per GPU, given how many layers it offloads and to how many GPUs.

    Layers are spread evenly. llama.cpp offloads the output layer first, then transformer blocks from last to first, and never the input
    layer. `factor` scales the GPU estimate up after an underestimate. `context_bytes` is the fixed overhead per GPU, such as a CUDA
    context.
    """
    if not gpus or not layers:
        return Footprint(0, 0, needs.weights + needs.kv_cache + needs.projector + needs.process)
    fixed, host_bytes = needs.compute + needs.projector, needs.process + needs.input
    if gpus == 1 and layers > needs.blocks:
        return Footprint(1, round(factor * (needs.weights + needs.kv_cache + fixed)) + context_bytes, host_bytes)
    sizes, kv_bytes = needs.read_layers(), needs.kv_cache // max(1, needs.blocks)
    blocks = [size + kv_bytes for size in sizes.blocks]
    first = max(0, len(blocks) - (layers - 1))
    offloaded = [*blocks[first:], sizes.output]
    each = -(-len(offloaded) // gpus)
    largest = max(sum(offloaded[at : at + each]) for at in range(len(offloaded) - each + 1))
    return Footprint(gpus, round(factor * (largest + fixed)) + context_bytes, host_bytes + sum(blocks[:first]))


def llama_layout(
    footprint_of: Callable[[int, int], Footprint], blocks: int, space: GpuSpace, gpus: int | None, layers: int | None
) -> Layout:
    """Choose how many GPUs a llama.cpp model uses and how many layers it offloads to them.

    Pass `gpus` or `layers` to fix that value, or None to have it chosen. The callback `footprint_of(gpus, layers)` estimates the memory of
    each option. The result is not guaranteed to fit.
    """
    counts = [gpus] if gpus else range(1, space.max_gpus + 1)
    wanted = ALL_LAYERS if layers is None else layers

    def fits(count: int, offloaded: int) -> bool:
        return footprint_of(count, offloaded).gpu_bytes <= space.capacity_of(count)

    count = next((count for count in counts if fits(count, wanted)), 0)
    if count:
        return Layout(footprint_of(count, wanted), wanted)
    if layers is not None:
        footprint, capacity = footprint_of(counts[-1], layers), space.capacity_of(counts[-1])
        is_worth_trying = footprint.gpu_bytes - space.context_bytes <= capacity  # the context's size is only a guess
        return Layout(footprint._replace(gpu_bytes=capacity) if is_worth_trying else footprint, layers)

    def max_layers(count: int) -> int:
        return bisect_right(range(1, blocks + 1), False, key=lambda offloaded: not fits(count, offloaded))

    most = {count: max_layers(count) for count in counts}
    count = max(counts, key=most.__getitem__)
    if not most[count] and gpus:
        return Layout(footprint_of(gpus, wanted), wanted)
    return Layout(footprint_of(count, most[count]), most[count])


def server_gpus(size_bytes: int, space: GpuSpace, *, can_split: bool) -> int:
    """Return how many GPUs a model server of `size_bytes` needs. The count is a power of 2, as tensor parallelism requires."""
    counts = [count for count in (1, 2, 4, 8, 16, 32, 64) if count <= space.max_gpus and (can_split or count == 1)]
    fitting = (count for count in counts if -(-size_bytes // count) + space.context_bytes <= space.capacity_of(count))
    return next(fitting, counts[-1] if counts else 1)
