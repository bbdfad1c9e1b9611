"""Build the model specs (`ModelSpec`), model speeds and worker configuration for a simulated cluster."""

from collections.abc import Sequence
from dataclasses import replace

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.sim.workers.storage import Storage
from roost.sim.workers.worker import NO_TIERS, SimWorkerConfig
from roost.worker.core.published_speeds import SimulatedSpeed, speed_of
from roost.worker.core.worker_core import Capacity

MODEL_BYTES = 1_000_000_000  # default model size
MAX_PARALLEL = 1_024  # the catalogue's limit


def equal_models(count: int, slots: int, size_bytes: int = MODEL_BYTES) -> tuple[ModelSpec, ...]:
    """Return the specs of `count` identical simulated models, each of which can run up to `slots` requests at once."""
    if count < 1:
        raise ValueError(f"models must be 1 or more (got {count})")
    width = len(str(count - 1))
    return named_models([f"model-{number:0{width}}" for number in range(count)], slots, size_bytes)


def named_models(names: Sequence[str], slots: int, size_bytes: int = MODEL_BYTES) -> tuple[ModelSpec, ...]:
    """Return one simulated model spec per name. All have the same size and can run up to `slots` requests at once."""
    parallel = min(slots, MAX_PARALLEL)
    return tuple(ModelSpec(name, "simulated", "published", size_bytes=size_bytes, max_parallel=parallel) for name in names)


def catalogue_for(config: SimWorkerConfig, specs: Sequence[ModelSpec]) -> Catalogue:
    """Return the models as a worker with this configuration has them. Without GPUs, it keeps them in RAM."""
    return Catalogue(specs if config.capacity.pools else [replace(spec, footprint=None) for spec in specs])


def speeds_of(specs: Sequence[ModelSpec], time_scale: float) -> dict[str, SimulatedSpeed]:
    """Return each model's simulated speed, keyed by model name. Models that are configured for a real engine are included."""
    return {spec.name: speed_of(spec, time_scale) for spec in specs}


def worker_config_of(  # noqa: PLR0913  # mirrors Simulation's arguments
    specs: Sequence[ModelSpec],
    *,
    slots: int,
    cache_models: int | None,
    memory_bytes: int | None,
    warm: bool | None,
    eviction: str,
    queue_capacity: int,
    storage: Storage = NO_TIERS,
) -> SimWorkerConfig:
    """Return the configuration shared by all workers. Raises ValueError for invalid or conflicting arguments."""
    total_bytes = sum(spec.size_bytes for spec in specs)
    if cache_models is not None and memory_bytes is not None:
        raise ValueError("give either cache_models or memory_bytes")
    if cache_models is not None:
        if len({spec.size_bytes for spec in specs}) > 1:
            raise ValueError("cache_models counts models of equal size; give memory_bytes instead")
        if cache_models < 1:
            raise ValueError(f"cache_models must be 1 or more (got {cache_models})")
        memory_bytes = cache_models * specs[0].size_bytes
    if memory_bytes is not None and memory_bytes <= 0:
        raise ValueError(f"memory_bytes must be more than 0 (got {memory_bytes})")
    memory = total_bytes if memory_bytes is None else memory_bytes
    if storage.disk_bytes is not None:
        if warm:
            raise ValueError("warm workers need every model on disk, but with storage.disk_bytes disks start empty")
        warm = False
    is_warm = memory >= total_bytes if warm is None else warm
    if is_warm and memory < total_bytes:
        raise ValueError("warm workers need memory for every model")
    capacity = Capacity(memory, slots, queue_capacity, eviction=eviction)
    return SimWorkerConfig(capacity, tuple(spec.name for spec in specs) if is_warm else (), storage=storage)
