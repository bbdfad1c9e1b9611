"""Memory accounting for sleep mode, in which an evicted model's weights move from the GPU to host RAM.

While a model is going to sleep or waking, it is charged the larger of its awake and asleep memory on each device.
"""

from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.sizes import format_size
from roost.worker.core.cache.budget import MemoryBudget
from roost.worker.core.cache.residency import Residency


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


def on_gpus_of(held: Holding, other: Holding) -> Holding:
    """Return a memory reservation with the sizes of `other` and the GPUs of `held`.

    This keeps a model on the same GPUs when it enters or leaves sleep mode.
    """
    if held.footprint is None or other.footprint is None:
        return Holding(other.size_bytes)
    return Holding(other.size_bytes, other.footprint._replace(gpus=held.footprint.gpus, cards=held.footprint.cards))


def needs_of(load: Residency, resident: Residency | None) -> Holding:
    """Return the free memory that a queued model load needs. A model in sleep mode needs only the extra memory to wake."""
    if resident is None or resident.awake is None or resident.asleep is None:
        return load.holding
    return growth(resident.asleep, resident.awake)


def why_not_asleep(budget: MemoryBudget, victim: Residency, wanted: Holding, evicted: list[Residency]) -> str:
    """Return why an evicted model that has a sleep mode must be stopped instead, or "".

    `wanted` is the memory that the new model needs, and `evicted` lists all models that make space for it.
    """
    if victim.asleep is None:
        return ""
    asleep = on_gpus_of(victim.holding, victim.asleep)
    if budget.gpus_for(more := growth(victim.holding, asleep)) is None:
        return f"the RAM budget (--host-memory) has no space for the {format_size(more.host_bytes)} that its weights would take"
    if not budget.fits_after(wanted, evicted, asleep):
        return "the next model needs even the memory that a sleeping server keeps; give that model a smaller `size`"
    return ""


def sleepers_to_stop(
    budget: MemoryBudget, victim: Residency, closing: list[Residency], sleepers: list[Residency]
) -> list[Residency] | None:
    """Return the first of `sleepers` whose RAM a model needs in order to sleep, once `closing` have gone. Return None if none suffice."""
    if victim.asleep is None:
        return None
    more = growth(victim.holding, on_gpus_of(victim.holding, victim.asleep))
    counts = (count for count in range(len(sleepers) + 1) if budget.fits_after(more, [*closing, *sleepers[:count]], Holding(0)))
    return next((sleepers[:count] for count in counts), None)


def begin_sleep(budget: MemoryBudget, victim: Residency) -> None:
    """Mark an evicted model as going to sleep, and count the host memory that its weights move to."""
    if victim.asleep is not None:
        victim.awake, victim.asleep = victim.holding, on_gpus_of(victim.holding, victim.asleep)
        budget.change(victim, larger(victim.holding, victim.asleep))
