"""The one function that decides with which KV cache and on which device a model loads or restarts, and who makes space for it."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from roost.cluster.memory.pools import FreeMemory, Holding
from roost.cluster.replica import Replica
from roost.worker.core.memory.options import DENSE_FACTOR, CacheNeed, CacheSizes, ModelOptions, RunOption

GPU_TOKENS: Final = 4096  # a cache up to this size may push weights off the GPUs, as in llama.cpp's fitting
OFFLOAD_GROWTH: Final = 1.5  # a cache that pushes weights to RAM gets this multiple of its need, or each turn would restart the model
MIN_GROWTH: Final = 1.5  # a smaller step is worth neither an idle model's eviction nor a slow server's restart
SPARE_SLOTS: Final = 8  # the most requests that a cache is sized for before they have come
SPARE_RAM_SHARE: Final = 0.2  # of the memory that the model takes with one whole context, in addition to it


class Claim(NamedTuple):
    """A model that is about to load or restart.

    Without `is_generous`, it gets no more than `need`. `is_worth_a_swap`: an encoder's work on the CPU costs more than swapping would.
    """

    options: ModelOptions
    need: CacheNeed
    is_generous: bool = True
    is_worth_a_swap: bool = False


class SurplusCache(NamedTuple):
    """An idle model that holds `holding`, and whose recent requests need only the option `smaller`."""

    replica: Replica
    holding: Holding
    smaller: RunOption


class Returning(NamedTuple):
    """The unloaded models that were used lately, with their `least` memory and what their requests have `needed`.

    `surpluses` are the loaded models that hold more than they have needed, and would not take it again.
    """

    least: Sequence[Holding]
    needed: Sequence[Holding]
    surpluses: Sequence[SurplusCache]


class MemoryView(NamedTuple):
    """A worker's memory, without that of the claiming model.

    - `free`: what the loaded and the waiting models leave.
    - `reclaimable`: what is free once every model that may be evicted has gone.
    - `surpluses`: the models that could shrink, least recently used first.
    - `unloaded`: the least memory of the catalogue's other models that are not loaded.
    - `beside_rival`: for an encoder, what is free beside the larger model that needs the GPUs next. None if there is no such model.
    - `has_others`: other models are loaded, or wait to be.
    - `last_surpluses`: like `surpluses`, but with the space that their agents' next tool call needs.
    - `returning`: the models that a paged cache leaves space for, or None.
    - `idle`: the models that nobody has used for a while, least recently used first. `without_idle` is what is free once they have gone.
    - `residue_bytes`: what a paged cache that nobody has asked for leaves of each GPU, for models that will sleep beside it.
    """

    free: FreeMemory
    reclaimable: FreeMemory
    surpluses: Sequence[SurplusCache] = ()
    unloaded: Sequence[Holding] = ()
    beside_rival: FreeMemory | None = None
    has_others: bool = False
    last_surpluses: Sequence[SurplusCache] = ()
    returning: Returning | None = None
    idle: Sequence[Replica] = ()
    without_idle: FreeMemory | None = None
    residue_bytes: int = 0


class MemoryChoice(NamedTuple):
    """How a model runs, and the models that restart with a smaller cache for it. With `evicts`, the eviction policy frees its memory."""

    option: RunOption
    shrunk: Sequence[SurplusCache] = ()
    evicts: bool = False
    is_for_agents: bool = False  # its claim had a spare need
    idle_victims: Sequence[Replica] = ()  # they suffice, so they are evicted first


def choose(claim: Claim, memory: MemoryView) -> MemoryChoice:
    """Choose a model's option, and where its memory comes from. The first step that works decides.

    1. Free memory holds what its requests are likely to need. It then also gets a generous part of the rest.
    2. Idle models shrink to what their own requests have needed lately, if that makes the space. For an earned need, they are evicted.
    3. It makes do with less than is likely, as long as that covers what is required. For that, idle models also give up the space for
       a tool call. Two agents' models would restart each other at every turn if they took it from each other for less.
    4. Models are evicted for what is required. If even that cannot fit, the model gets its least cache.

    Only a required cache may slow the model down, by pushing weights to RAM, taking a further GPU or costing a slot.
    In every step, a paged cache leaves space for the models that were used lately.
    """
    need = claim.need
    sizes = sizes_for(claim, memory)
    required = sizes.covering(need.required)
    if not memory.reclaimable.has_space_for(required.holding):
        required = sizes.covering(0)
    sizes = replace(sizes, most=_most_beside(memory.returning, memory.free, sizes, need))
    is_fast = _speed_test(sizes, required)
    likely = sizes.largest(required, need.likely, is_fast)
    ample_tokens = need.ample
    if likely.tokens <= claim.options.context_tokens:  # no single request could use more
        ample_tokens = min(ample_tokens, claim.options.context_tokens)

    def largest_in(free: FreeMemory, low: RunOption, up_to: int) -> RunOption:
        return sizes.largest(low, up_to, lambda option: free.has_space_for(option.holding) and is_fast(option))

    if memory.free.has_space_for(likely.holding):
        free = memory.free
        if likely.tokens == sizes.least:  # short requests take nothing that would keep the whole catalogue from fitting
            left, companions = _beside(memory.free, memory.unloaded, likely)
            free = left if companions == len(memory.unloaded) else free
        ample = largest_in(_beside_residues(memory, free, likely), likely, ample_tokens)
        if not claim.is_generous:
            return MemoryChoice(ample)
        generous = _generous(claim, memory, ample, largest_in)
        spare_tokens = min(_tokens_with_spare(claim, memory, ample, largest_in), _most_unasked_tokens(claim, sizes, generous))
        option = sizes.largest(generous, spare_tokens, lambda each: memory.free.has_space_for(each.holding) and is_as_fast(each, generous))
        for_two = max(generous.tokens, ample.tokens + need.spare)
        return MemoryChoice(option._replace(spare_tokens=max(0, option.tokens - for_two)))

    if need.is_earned and (earned := _in_place_of_idle(memory, required, likely, largest_in)) is not None:
        return MemoryChoice(earned, evicts=True, idle_victims=memory.idle)

    for wanted, surpluses in ((likely, memory.surpluses), (required, memory.surpluses), (required, memory.last_surpluses)):
        shrunk = _fewest_to_shrink(wanted.holding, memory.free, surpluses)
        if shrunk is not None:
            free = _after_shrinking(memory.free, shrunk)
            return MemoryChoice(largest_in(free, wanted, max(likely.tokens, ample_tokens)), shrunk)
    return MemoryChoice(required, evicts=True)


def _beside_residues(memory: MemoryView, free: FreeMemory, option: RunOption) -> FreeMemory:
    """Return `free` without the space for sleepers, if some other model cannot be awake beside `option`."""
    if not memory.residue_bytes or _beside(memory.free, memory.unloaded, option)[1] == len(memory.unloaded):
        return free
    return FreeMemory(free.total, free.host, [each - memory.residue_bytes for each in free.cards])


def _most_beside(returning: Returning | None, free: FreeMemory, sizes: CacheSizes, need: CacheNeed) -> int:
    """Return the largest cache that keeps no returning model out, or they would evict it, and it them.

    If one could return only once others have given up their surplus, that is the need alone: a dense prompt, but no generous output limit.
    """
    if returning is None:
        return sizes.most
    likely_tokens = need.likely if need.is_earned else min(need.likely, round(DENSE_FACTOR**2 * need.required))
    needed = sizes.covering(max(need.required, likely_tokens))
    left, companions = _beside(free, returning.needed, needed)
    if companions < _beside(_after_shrinking(free, returning.surpluses), returning.least, sizes.covering(need.required))[1]:
        return needed.tokens
    return sizes.largest(needed, sizes.most, lambda option: left.has_space_for(option.holding)).tokens if companions else sizes.most


def _in_place_of_idle(
    memory: MemoryView, required: RunOption, likely: RunOption, largest_in: Callable[[FreeMemory, RunOption, int], RunOption]
) -> RunOption | None:
    """Return the option that evicting idle models allows. Return None if that gains little, or if they only need to shrink."""
    if memory.without_idle is None or _fewest_to_shrink(likely.holding, memory.free, memory.surpluses) is not None:
        return None
    option = largest_in(memory.without_idle, required, likely.tokens)
    is_worth_it = option == likely or option.tokens >= MIN_GROWTH * largest_in(memory.free, required, likely.tokens).tokens
    return option if is_worth_it and memory.without_idle.has_space_for(option.holding) else None


def sizes_for(claim: Claim, memory: MemoryView) -> CacheSizes:
    """Choose a model's device. An encoder runs on the CPU if it would swap with a larger model, until its work is worth the swaps."""
    options = claim.options
    if options.on_cpu is None or memory.beside_rival is None:
        return options.sizes
    on_gpu = options.sizes.covering(0)
    if memory.beside_rival.has_space_for(on_gpu.holding):
        return options.sizes
    if claim.is_worth_a_swap and on_gpu.gpus and memory.reclaimable.has_space_for(on_gpu.holding):
        return options.sizes
    return options.on_cpu


def is_as_fast(option: RunOption, other: RunOption) -> bool:
    """Return whether an option has as many slots as `other`, the same GPUs, and no more weights in RAM."""
    return option.slots >= other.slots and option.gpus == other.gpus and option.offloaded_bytes <= other.offloaded_bytes


def _speed_test(sizes: CacheSizes, required: RunOption) -> Callable[[RunOption], bool]:
    """Return a function that says whether the model is as fast with an option as the `required` cache allows."""
    allowed_tokens = max(GPU_TOKENS, required.tokens)
    if required.offloaded_bytes > sizes.covering(0).offloaded_bytes:
        allowed_tokens = max(allowed_tokens, round(OFFLOAD_GROWTH * required.tokens))
    slowest = sizes.covering(allowed_tokens)
    max_offloaded_bytes = max(slowest.offloaded_bytes, required.offloaded_bytes)
    max_gpus = max(slowest.gpus, required.gpus)

    def is_fast(option: RunOption) -> bool:
        if option.slots < required.slots or (required.gpus and not option.gpus):
            return False
        return option.offloaded_bytes <= max_offloaded_bytes and option.gpus <= max_gpus

    return is_fast


def _generous(claim: Claim, memory: MemoryView, low: RunOption, largest_in: Callable[[FreeMemory, RunOption, int], RunOption]) -> RunOption:
    """Return the option to start with, which leaves space for the unloaded models that fit beside `low`.

    On a GPU it is half of what could be had, so that those models get a cache too. There they are ignored unless they all fit.
    A paged cache takes a minute to give memory back. So it gets only that half, and nothing unless they all fit.
    Among several GPUs they must fit in half of the memory, or that surplus would take the place of busy models' replicas.
    """
    start_tokens = claim.options.start_tokens
    if start_tokens <= low.tokens:
        return low
    left, companions = _beside(memory.free, memory.unloaded, low)
    if low.is_paged and (companions < len(memory.unloaded) or _is_crowded(memory, left)):
        return low
    if not companions or not (low.gpus or low.is_paged) or claim.options.on_cpu is not None:
        return largest_in(left, low, start_tokens)
    if companions < len(memory.unloaded):
        left = memory.free
    most = largest_in(left, low, 2 * start_tokens)
    return largest_in(left, low, min(start_tokens, (low.tokens + most.tokens) // 2))


def _is_crowded(memory: MemoryView, left: FreeMemory) -> bool:
    """Return whether less than half of several GPUs' memory is `left`."""
    return len(left.cards) > 1 and 2 * sum(left.cards) < sum(memory.reclaimable.cards)


def _tokens_with_spare(
    claim: Claim, memory: MemoryView, low: RunOption, largest_in: Callable[[FreeMemory, RunOption, int], RunOption]
) -> int:
    """Return the cache with a spare part for each further slot, or as much as leaves any one other model a cache like that of `low`."""
    wanted_tokens = low.tokens + (min(low.slots, SPARE_SLOTS) - 1) * claim.need.spare
    if wanted_tokens <= low.tokens:
        return 0
    beside = memory.free.copy()
    beside.claim(low.holding)
    rival = max(filter(beside.has_space_for, memory.unloaded), key=lambda each: each.size_bytes, default=None)
    if rival is None and not memory.has_others:
        return wanted_tokens
    free = memory.free.copy()
    if rival is not None:
        free.claim(rival)
    return min(wanted_tokens, largest_in(free, low, wanted_tokens + low.tokens).tokens - low.tokens)


def _most_unasked_tokens(claim: Claim, sizes: CacheSizes, low: RunOption) -> int:
    """Return the largest cache for requests that have not come. It takes little more RAM than llama.cpp would.

    Other programs and models could use that RAM, and a busy, protected or pinned model could not give it back.
    """
    one_context = sizes.covering(claim.options.context_tokens)
    allowed_bytes = _ram_bytes(one_context) + SPARE_RAM_SHARE * one_context.holding.size_bytes
    return sizes.largest(low, sizes.most, lambda option: _ram_bytes(option) <= allowed_bytes).tokens


def _ram_bytes(option: RunOption) -> int:
    footprint = option.holding.footprint
    return option.holding.size_bytes if footprint is None or not footprint.gpus else footprint.host_bytes


def _beside(free: FreeMemory, unloaded: Sequence[Holding], option: RunOption) -> tuple[FreeMemory, int]:
    """Return what is free once the `unloaded` models that fit beside `option` have their memory, and how many they are."""
    left = free
    companions = 0
    for holding in unloaded:
        trial = left.copy()
        trial.claim(holding)
        if left.has_space_for(holding) and trial.has_space_for(option.holding):
            left = trial
            companions += 1
    return left, companions


def _fewest_to_shrink(wanted: Holding, free: FreeMemory, surpluses: Sequence[SurplusCache]) -> list[SurplusCache] | None:
    """Return the models that must shrink for `wanted`, or None if all of them are not enough. The least recently used go first."""
    shrunk = list(surpluses)
    if free.has_space_for(wanted):
        return []
    if not _after_shrinking(free, shrunk).has_space_for(wanted):
        return None
    for surplus in reversed(surpluses):
        without = [each for each in shrunk if each is not surplus]
        if _after_shrinking(free, without).has_space_for(wanted):
            shrunk = without
    return shrunk


def _after_shrinking(free: FreeMemory, shrunk: Sequence[SurplusCache]) -> FreeMemory:
    after = free.copy()
    for surplus in shrunk:
        after.give(surplus.holding)
        after.claim(surplus.smaller.holding)
    return after
