"""The memory of a server that sleeps, is parked, or is between two such states.

    awake  --sleep-->  asleep  --park-->  parked
    all its GPU memory   a residue of it    none; the residue is in RAM

During a step, a model is charged the larger of its memory before and after, on each device.
"""

from typing import Final

from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.models.tiers import Sleeper, WeightsPlace
from roost.worker.core.cache.residency import Residency

RESIDUE_BYTES: Final = 2_750_000_000  # of each GPU, until measured: what vLLM 0.36 keeps of an H200 for an 8B model
MAX_RESIDUE_SHARE: Final = 0.25  # of a small GPU
PARKED_FACTOR: Final = 1.2  # parking those 2.75 GB takes 3.2 GB of RAM
PINNED_FACTOR: Final = 1.44  # page-locked buffers are rounded up: 22 GiB for 16.4 GB of weights in vllm-project/vllm#48337
MEASURE_S: Final = 5.0  # between measurements of a server; for a sleeper, that doubles
MAX_MEASURE_S: Final = 60.0


def residue_on(gpu_bytes: int) -> int:
    """Return what an unmeasured sleeper is expected to keep of a GPU with this much memory."""
    return min(RESIDUE_BYTES, round(MAX_RESIDUE_SHARE * gpu_bytes))


def larger(one: Holding, other: Holding) -> Holding:
    """Return the element-wise maximum of 2 memory reservations: total, host RAM and bytes per GPU.

    A model needs this much while it enters or leaves sleep mode. The result uses the same GPUs as the first argument.
    """
    size_bytes = max(one.size_bytes, other.size_bytes)
    if one.footprint is None:
        return Holding(size_bytes)
    gpu_bytes = max(one.footprint.gpu_bytes, 0 if other.footprint is None else other.footprint.gpu_bytes)
    return Holding(size_bytes, Footprint(one.footprint.gpus, gpu_bytes, max(one.host_bytes, other.host_bytes), one.footprint.cards))


def growth(now: Holding, later: Holding) -> Holding:
    """Return the extra host and GPU memory that a model needs to enter or leave sleep mode.

    `now` is its memory use before the transition, and `later` its use afterwards.
    """
    most = larger(now, later)
    if now.footprint is None or most.footprint is None:
        return Holding(most.size_bytes - now.size_bytes)
    more = now.footprint._replace(gpu_bytes=most.footprint.gpu_bytes - now.footprint.gpu_bytes, host_bytes=most.host_bytes - now.host_bytes)
    return Holding(most.size_bytes - now.size_bytes, more)


def ram_growth(now: Holding, later: Holding) -> Holding:
    """Return the RAM that a sleep or a parking adds. Neither needs GPU memory, so an overbooked GPU must not prevent them."""
    more = growth(now, later)
    return Holding(more.size_bytes, Footprint(0, 0, more.host_bytes))


def on_gpus_of(held: Holding, other: Holding) -> Holding:
    """Return a memory reservation with the sizes of `other` and the GPUs of `held`.

    This keeps a model on the same GPUs when it enters or leaves sleep mode.
    """
    if held.footprint is None or other.footprint is None:
        return Holding(other.size_bytes)
    return Holding(other.size_bytes, other.footprint._replace(gpus=held.footprint.gpus, cards=held.footprint.cards))


def with_more_ram(held: Holding, more_bytes: int) -> Holding:
    """Return a memory reservation with further RAM, or with less if `more_bytes` is negative."""
    if held.footprint is None or not more_bytes:
        return Holding(held.size_bytes + more_bytes, held.footprint)
    return Holding(held.size_bytes + more_bytes, held.footprint._replace(host_bytes=held.host_bytes + more_bytes))


def as_parked(asleep: Holding) -> Holding:
    """Return the memory that a sleeper is expected to take once it is parked."""
    held = asleep.footprint
    if held is None:
        return asleep
    host_bytes = held.host_bytes + round(PARKED_FACTOR * sum(held.gpu_sizes))
    return Holding(host_bytes, Footprint(held.gpus, 0, host_bytes, held.cards))


def describe_sleeper(residency: Residency, wake_s: float) -> Sleeper:
    """Return what the worker reports about a server that sleeps."""
    place = WeightsPlace.RAM
    if residency.file_bytes:
        place = WeightsPlace.DISK if residency.wake_kind.is_from_disk else WeightsPlace.PAGE_CACHE
    return Sleeper(place, residency.file_bytes, residency.is_parked, residency.other_gpus is not None, wake_s)


def needs_of(load: Residency, resident: Residency | None) -> Holding:
    """Return the free memory that a queued model load needs. A sleeper needs only the extra memory to wake."""
    if resident is None or resident.awake is None or resident.asleep is None:
        return load.holding
    more = growth(resident.asleep, resident.awake)
    if resident.other_gpus is None or more.footprint is None:
        return more
    siblings_gpus = () if load.footprint is None else load.footprint.avoided
    return more.on(()).avoiding((*resident.other_gpus, *siblings_gpus))
