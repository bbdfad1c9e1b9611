"""Give simulated workers GPUs, and work out how much memory each model takes on them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.memory.pools import HOST, Footprint, FreeMemory, Holding, MemoryPool
from roost.cluster.models.groups import ModelGroup
from roost.sim.workers.worker import SimWorkerConfig, Tier

GPU_BYTES = 24_000_000_000  # default memory for models on each GPU: an L4, A10 or RTX 4090


@dataclass(frozen=True, slots=True)
class SimGpus:
    """The GPUs and RAM of each simulated worker.

    - `count`, `gpu_bytes`: the number of GPUs, and the memory of each.
    - `host_bytes`: the RAM, or None for enough to hold all models.
    - `limits_total`: whether the worker's configured memory limit also caps the sum of its RAM and GPU memory use.
    """

    count: int
    gpu_bytes: int
    host_bytes: int | None
    limits_total: bool

    def equip(
        self, common: SimWorkerConfig, tier: Tier, specs: Sequence[ModelSpec], groups: Mapping[str, ModelGroup]
    ) -> tuple[SimWorkerConfig, Catalogue]:
        """Add these GPUs to a simulated worker's configuration, and return that configuration with the worker's model list.

        `tier` scales this worker's memory and load time, and may override its GPU count. Raises ValueError if preloaded models do not fit.
        """
        config, count = common.for_tier(tier), self.count if tier.gpus is None else tier.gpus
        gpu_bytes = round(self.gpu_bytes * tier.memory_factor)
        placed = [_with_footprint(spec, count, gpu_bytes) for spec in specs]
        holdings = [Holding(spec.memory_bytes, spec.footprint) for spec in placed]
        host_bytes = sum(each.host_bytes for each in holdings) if self.host_bytes is None else round(self.host_bytes * tier.memory_factor)
        if count:
            gpus = [MemoryPool(f"gpu{number}", gpu_bytes, total_bytes=gpu_bytes, device="simulated") for number in range(count)]
            total = config.capacity.memory_bytes if self.limits_total else host_bytes + count * gpu_bytes
            config = replace(config, capacity=replace(config.capacity, memory_bytes=total, pools=(MemoryPool(HOST, host_bytes), *gpus)))
        elif self.host_bytes is not None:
            total = min(config.capacity.memory_bytes, host_bytes) if self.limits_total else host_bytes
            config = replace(config, capacity=replace(config.capacity, memory_bytes=total))
        if config.warm and (count or self.host_bytes is not None or any(spec.gpus for spec in specs)):
            _check_all_fit(holdings, FreeMemory(config.capacity.memory_bytes, host_bytes, [gpu_bytes] * count))
        return config, Catalogue(placed, groups)


def _with_footprint(spec: ModelSpec, count: int, gpu_bytes: int) -> ModelSpec:
    """Fill in how much memory a model needs per GPU, unless its spec already says so.

    The model is split evenly over `spec.gpus` GPUs. If that is None, it uses as few GPUs as possible.
    """
    gpus = min(count, -(-spec.memory_bytes // max(1, gpu_bytes))) if spec.gpus is None else spec.gpus
    if not gpus or spec.footprint is not None:
        return spec
    return replace(spec, footprint=Footprint(gpus, -(-spec.memory_bytes // gpus), 0))


def _check_all_fit(holdings: Sequence[Holding], free: FreeMemory) -> None:
    for wanted in holdings:
        if not free.has_space_for(wanted):
            raise ValueError("warm workers need memory for every model, on the GPUs and on the host")
        free.claim(wanted)
