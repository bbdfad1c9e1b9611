"""Divide a llama.cpp model among GPUs and host RAM, as llama.cpp's own fitting does, but within given limits. No IO.

1. A model takes the fewest GPUs that hold it. Each gets a run of layers in proportion to its memory.
2. If all GPUs are too small, expert tensors stay in RAM, since a token reads only a few of the experts.
3. If even the rest is too large, the first layers stay in RAM.

The choice ignores the models that are loaded, because they can be evicted.
"""

import enum
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from roost.worker.engines.gguf.memory import ALL_LAYERS


class DeviceUse(NamedTuple):
    """A model's bytes on one GPU, or in host RAM."""

    is_gpu: bool
    weights: int
    kv_cache: int = 0
    buffers: int = 0

    @property
    def total(self) -> int:
        return self.weights + self.kv_cache + self.buffers

    def plus(self, weights: int = 0, kv_cache: int = 0, buffers: int = 0) -> DeviceUse:
        return DeviceUse(self.is_gpu, self.weights + weights, self.kv_cache + kv_cache, self.buffers + buffers)


class Placement(NamedTuple):
    """Where a model's tensors are: the number of layers on each GPU, and those layers' expert tensors that stay in RAM.

    llama.cpp gives the GPUs the last layers, in order. The very last is the output layer.
    """

    split: tuple[int, ...] = ()
    host_experts: tuple[str, ...] = ()


ON_HOST: Final = Placement()
ON_ONE_GPU: Final = Placement((ALL_LAYERS,))  # counted from the file's size, without reading its tensors


class PlacementKind(enum.Enum):
    """The kinds of placement, whose estimates err in different ways."""

    HOST = "host"
    ONE_GPU = "one GPU"
    BY_LAYERS = "by layers"  # all weights are on GPUs
    SPILLED = "spilled"  # some are in RAM


class Correction(NamedTuple):
    """What llama.cpp has reported beyond the estimate: on a model's first GPU, on each further one, and in RAM. It may be negative."""

    first: DeviceUse = DeviceUse(True, 0)
    others: DeviceUse = DeviceUse(True, 0)
    host: DeviceUse = DeviceUse(False, 0)


@dataclass(frozen=True, slots=True)
class Layer:
    """The bytes of one block, or of the output layer. `experts` may stay in RAM, and `host_weights` always do. `largest` is a tensor."""

    weights: int
    kv_cache: int = 0
    experts: Mapping[str, int] = field(default_factory=dict)
    host_weights: int = 0
    largest: int = 0

    @property
    def dense(self) -> int:
        return self.weights + self.kv_cache

    @property
    def whole(self) -> int:
        return self.dense + sum(self.experts.values())


@dataclass(frozen=True)
class LlamaNeeds:
    """The parts of a GGUF model's memory under llama.cpp, in bytes."""

    weights: int  # the whole file
    kv_cache: int  # of all layers
    compute: int  # scratch memory on each GPU
    attached: DeviceUse  # a projector and a draft model, which go to the first GPU
    host: DeviceUse  # in RAM even if all layers are on GPUs: the token embeddings, the process and the context checkpoints
    read_layers: Callable[[], Sequence[Layer]]
    has_host_weights: bool = False  # the entry keeps some tensors in RAM
    corrections: Mapping[PlacementKind, Correction] = field(default_factory=dict)

    @cached_property
    def layers(self) -> Sequence[Layer]:
        return self.read_layers()

    def kind_of(self, placement: Placement) -> PlacementKind:
        """Return the kind of one of this model's placements."""
        if placement in (ON_HOST, ON_ONE_GPU):
            return PlacementKind.HOST if placement == ON_HOST else PlacementKind.ONE_GPU
        is_spilled = self.has_host_weights or placement.host_experts or sum(placement.split) < len(self.layers)
        return PlacementKind.SPILLED if is_spilled else PlacementKind.BY_LAYERS

    def overhead(self, kind: PlacementKind, gpu: int) -> DeviceUse:
        """Return what the model's GPU with this index holds beside its layers."""
        correction = self.corrections.get(kind, Correction())
        if gpu:
            return correction.others.plus(buffers=self.compute)
        # For a prefill, llama.cpp copies each tensor that is in RAM to the first GPU in turn.
        copied = max((layer.largest for layer in self.layers[:-1]), default=0) if kind is PlacementKind.SPILLED else 0
        return self.attached.plus(*correction.first[1:]).plus(buffers=self.compute + copied)


def device_uses(needs: LlamaNeeds, placement: Placement) -> list[DeviceUse]:
    """Return the memory that a model takes on each of its GPUs, and then in RAM."""
    kind = needs.kind_of(placement)
    host = needs.host.plus(*needs.corrections.get(kind, Correction()).host[1:])
    if placement == ON_HOST:
        return [host._replace(weights=needs.weights).plus(kv_cache=needs.kv_cache).plus(*needs.attached[1:])]
    if placement == ON_ONE_GPU:
        return [needs.overhead(kind, 0).plus(needs.weights, needs.kv_cache), host]
    layers, in_ram = needs.layers, set(placement.host_experts)
    first = len(layers) - sum(placement.split)
    gpus: list[DeviceUse] = []
    for start, end in pairwise(accumulate(placement.split, initial=first)):
        held = layers[start:end]
        experts = sum(size for layer in held for name, size in layer.experts.items() if name not in in_ram)
        gpus.append(needs.overhead(kind, len(gpus)).plus(experts + sum(each.weights for each in held), sum(each.kv_cache for each in held)))
    host_weights = sum(each.host_weights for each in layers) + sum(each.whole - each.kv_cache for each in layers[:first])
    host_weights += sum(size for layer in layers[first:] for name, size in layer.experts.items() if name in in_ram)
    return [*gpus, host.plus(host_weights, sum(each.kv_cache for each in layers[:first]))]


def place(needs: LlamaNeeds, limits: Sequence[int], counts: Sequence[int], layers: int | None = None) -> Placement:
    """Choose a placement on one of the numbers of GPUs in `counts`. `limits` has the bytes that each GPU may hold, largest first.

    `layers` fixes the number of layers on GPUs, which then keep their experts. Return ON_HOST if nothing fits.
    """

    def spaces_for(kind: PlacementKind) -> list[int]:
        return [limit - needs.overhead(kind, at).total for at, limit in enumerate(limits)]

    counts = [count for count in counts if count <= len(limits)]
    may_be_whole = 1 in counts and layers is None and not needs.has_host_weights
    if may_be_whole and needs.weights + needs.kv_cache <= spaces_for(PlacementKind.ONE_GPU)[0]:
        return ON_ONE_GPU
    sizes = [layer.whole for layer in needs.layers][-(layers or ALL_LAYERS) :]
    spaces = spaces_for(needs.kind_of(Placement((len(sizes),))))
    for count in counts:
        for split in (_proportional(sizes, spaces[:count]), _filled(sizes, spaces[:count])):
            if sum(split) == len(sizes) and _fits(sizes, split, spaces):
                return Placement(split)
    if layers is not None:
        return ON_HOST
    options = [_spilled(needs.layers, spaces_for(PlacementKind.SPILLED)[:count]) for count in counts]
    return min(options, key=lambda each: (-sum(each.split), device_uses(needs, each)[-1].weights), default=ON_HOST)


def spread(needs: LlamaNeeds, gpus: int, layers: int | None) -> Placement:
    """Return the placement that gives `gpus` GPUs equal parts of the last `layers` layers, or of all, whether they fit or not."""
    return Placement(_proportional([layer.whole for layer in needs.layers][-(layers or ALL_LAYERS) :], [1] * gpus))


def _spilled(layers: Sequence[Layer], spaces: Sequence[int]) -> Placement:
    """Put as many layers as possible on the GPUs without their experts, and fill what is left of each GPU with its layers' experts."""
    dense = [layer.dense for layer in layers]
    split = _proportional([layer.whole for layer in layers], spaces)
    if not _fits(dense, split, spaces):
        split = _filled(dense, spaces)
    if not all(split):
        return ON_HOST
    host_experts = []
    for space, (start, end) in zip(spaces, pairwise(accumulate(split, initial=len(layers) - sum(split))), strict=True):
        free = space - sum(dense[start:end])
        for name, size in (expert for layer in reversed(layers[start:end]) for expert in layer.experts.items()):
            if size <= free:
                free -= size
            else:
                host_experts.append(name)
    return Placement(split, tuple(host_experts))


def _proportional(sizes: Sequence[int], spaces: Sequence[int]) -> tuple[int, ...]:
    """Return how many layers each GPU gets if their bytes are in proportion to its space."""
    ends, shares = list(accumulate(sizes, initial=0)), list(accumulate(max(1, space) for space in spaces))
    cuts = [min(range(len(ends)), key=lambda at: abs(ends[at] * shares[-1] - ends[-1] * share)) for share in shares[:-1]]
    return tuple(end - start for start, end in pairwise([0, *cuts, len(sizes)]))


def _filled(sizes: Sequence[int], spaces: Sequence[int]) -> tuple[int, ...]:
    """Return how many layers each GPU gets if they are filled from the last, leaving one layer for each that is still empty."""
    split, end = [0] * len(spaces), len(sizes)
    for at in reversed(range(len(spaces))):
        free = spaces[at]
        while end > at and sizes[end - 1] <= free:
            free, end = free - sizes[end - 1], end - 1
            split[at] += 1
    return tuple(split)


def _fits(sizes: Sequence[int], split: Sequence[int], spaces: Sequence[int]) -> bool:
    runs = pairwise(accumulate(split, initial=0))
    return all(split) and all(sum(sizes[start:end]) <= space for (start, end), space in zip(runs, spaces, strict=False))
