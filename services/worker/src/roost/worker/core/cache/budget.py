"""Account for the memory of a worker's models, in total and per device (host RAM, each GPU), and decide what a load must evict."""

from collections.abc import Callable, Iterable, Sequence

from roost.cluster.errors import ModelTooLarge
from roost.cluster.memory.card_choice import CardPreference
from roost.cluster.memory.pools import Footprint, FreeMemory, Holding, MemoryPool, too_large
from roost.worker.core.cache.ram_division import NOT_SHARED, RamShare
from roost.worker.core.cache.residency import Residency, Stage
from roost.worker.core.cache.sleep import as_parked

RemedyOf = Callable[[str, Holding], str]
"""Returns what would let a model fit that needs more RAM than the worker has, given its name and its memory."""


class MemoryBudget:
    """Tracks the memory used by a worker's models against 3 kinds of limit: total, host RAM and per GPU.

    `pools` holds the host and GPU limits. `is_exceeded` is set if models grew beyond their estimates and broke the total or host limit.
    `share` limits the host RAM further, if other workers share it.
    """

    def __init__(self, budget_bytes: int, pools: tuple[MemoryPool, ...] = (), remedy_of: RemedyOf | None = None) -> None:
        self._remedy_of = remedy_of
        self.budget_bytes = budget_bytes
        self.used_bytes = 0
        self.is_exceeded = False
        self.share = NOT_SHARED
        self.pools = pools  # as reported: with `used_bytes`, and with a capacity of at least that
        self._limits = pools
        self._taken = FreeMemory(0, 0, [0] * len(pools[1:]))  # counts used bytes instead of free ones

    @property
    def used_host_bytes(self) -> int:
        return self._taken.host

    def set_pools(self, pools: tuple[MemoryPool, ...]) -> bool:
        """Update the memory capacities of host RAM and each GPU from new measurements. Return whether any capacity has changed."""
        has_changed = any(new.capacity_bytes != old.capacity_bytes for new, old in zip(pools, self._limits, strict=True))
        self._limits = pools
        self._update()
        return has_changed

    def take(self, residency: Residency) -> None:
        self._taken.give(residency.holding)
        self._update()

    def give(self, residency: Residency) -> None:
        self._taken.give(residency.holding, -1)
        self._update()

    def _update(self) -> None:
        self.used_bytes = self._taken.total
        self.is_exceeded = self.used_bytes > self.budget_bytes
        if self._limits:
            host, *cards = self._limits
            self.is_exceeded = self.is_exceeded or self._taken.host > host.capacity_bytes
            self.pools = (
                host._replace(used_bytes=self._taken.host),
                *[
                    gpu._replace(used_bytes=used, capacity_bytes=max(used, gpu.capacity_bytes))
                    for gpu, used in zip(cards, self._taken.cards, strict=True)
                ],
            )

    def is_overbooked(self, cards: Sequence[int]) -> bool:
        """Return whether one of these GPUs has less capacity than its models have reserved."""
        return any(self._taken.cards[card] > self._limits[1 + card].capacity_bytes for card in cards)

    def unreserved(self, cards: Sequence[int]) -> list[int]:
        """Return the bytes that no model has reserved on each of these GPUs, and then in RAM."""
        free = self._free((), self.share.now_bytes)
        return [min(free.total, each) for each in (*(free.cards[card] for card in cards), free.host)]

    def too_large(self, name: str, wanted: Holding) -> ModelTooLarge | None:
        """Return the error for a model that would not fit even if the worker were empty, or None."""
        error = too_large(name, wanted, self.budget_bytes, self._limits)
        if error is None or self._remedy_of is None:
            return error
        return too_large(name, wanted, self.budget_bytes, self._limits, self._remedy_of(name, wanted))

    def fits_beside(self, wanted: Holding, loaded: Iterable[Residency]) -> bool:
        """Return whether a new model would fit if the worker held only `loaded`, and other workers only what never gives way."""
        return self.free_beside(loaded, self.share.most_bytes).has_space_for(wanted)

    def fits_soon(self, wanted: Holding, loaded: Iterable[Residency]) -> bool:
        """Return whether the next load would fit if the worker held only `loaded`, once other workers' models have given way to it."""
        return self.free_beside(loaded, self.share.soon_bytes).has_space_for(wanted)

    def fits_now(self, wanted: Holding, loaded: Iterable[Residency], waiting: Iterable[Residency] = ()) -> bool:
        """Return whether a new model would fit beside `loaded`, the queued loads in `waiting`, and all that other workers hold."""
        free = self.free_beside(loaded, self.share.now_bytes)
        for each in waiting:
            free.claim(each.holding)
        return free.has_space_for(wanted)

    def free_beside(self, loaded: Iterable[Residency], share_bytes: int) -> FreeMemory:
        """Return the memory that would be free if the worker held only the models in `loaded`. `share_bytes` is one of `share`."""
        free = self._empty(share_bytes)
        for each in loaded:
            free.give(each.holding, -1)
        return free

    def fits_together(self, models: Iterable[Holding]) -> bool:
        """Return whether all these models would fit an empty worker at once."""
        free = self._empty(self.share.most_bytes)
        for each in models:
            if not free.has_space_for(each):
                return False
            free.claim(each)
        return True

    def gpus_after(self, wanted: Holding, closing: Iterable[Residency], candidates: Sequence[Residency]) -> tuple[int, ...]:
        """Return the GPUs that a model would get after the evictions that `victims` chooses. Empty for none, or if it cannot fit."""
        eviction = self._free(closing, self.share.soon_bytes).eviction_for(wanted, [each.holding for each in candidates])
        return () if eviction is None else eviction.cards

    def gpus_for(self, wanted: Holding, preference: CardPreference | None = None) -> tuple[int, ...] | None:
        """Choose GPUs for a model that needs the memory `wanted`. Return their indexes, () for a CPU model, or None if it does not fit."""
        free = self._free((), self.share.now_bytes)
        free.preference = preference
        return free.gpus_for(wanted)

    def lacks_only_gpus(self, loads: Sequence[Holding]) -> bool:
        """Return whether these loads together would compete for nothing but GPU memory."""
        host_bytes = sum([each.host_bytes for each in loads])
        gpu_bytes = sum([pool.capacity_bytes for pool in self._limits[1:]])
        has_host_space = host_bytes <= self._free((), self.share.now_bytes).host
        return has_host_space and self._taken.host + host_bytes + gpu_bytes <= self.budget_bytes

    def victims(self, wanted: Holding, closing: Iterable[Residency], candidates: Sequence[Residency], share: RamShare) -> list[Residency]:
        """Choose which models to evict so that a new model fits. `wanted` is the memory that the new model needs.

        Models are taken from `candidates` in order. The memory of models that are already unloading (`closing`) counts as free.
        """
        eviction = self._free(closing, share.soon_bytes).eviction_for(wanted, [each.holding for each in candidates])
        if eviction is None:  # in a single pool, every byte that is freed counts towards the load
            return [] if self._limits else list(candidates)
        return [candidates[at] for at in eviction.victims]

    def victims_that_sleep(self, wanted: Holding, closing: Iterable[Residency], candidates: Sequence[Residency]) -> list[Residency] | None:
        """Like `victims`, but a model that can sleep frees only what it would not keep. Return None if that is never enough."""
        eviction = self._free(closing, self.share.soon_bytes).eviction_for(wanted, map(_freed_by_eviction, candidates))
        return None if eviction is None else [candidates[at] for at in eviction.victims]

    def fits_after(self, wanted: Holding, evicted: Iterable[Residency], kept: Holding) -> bool:
        """Return whether a new model would fit in memory once the models in `evicted` are evicted.

        `wanted` is the memory that the new model needs. `kept` is memory that the evictions do not free, such as a sleeping model's.
        """
        free = self._free(evicted, self.share.soon_bytes)
        free.give(kept, -1)
        return free.gpus_for(wanted) is not None

    def change(self, residency: Residency, holding: Holding) -> None:
        """Resize a loaded model's memory reservation. `holding` gives the new host and GPU bytes."""
        self.give(residency)
        residency.size_bytes, residency.footprint = holding
        self.take(residency)

    def _empty(self, share_bytes: int) -> FreeMemory:
        host_bytes = self._limits[0].capacity_bytes if self._limits else self.budget_bytes
        return FreeMemory(self.budget_bytes, min(host_bytes, share_bytes), [pool.capacity_bytes for pool in self._limits[1:]])

    def _free(self, closing: Iterable[Residency], share_bytes: int) -> FreeMemory:
        empty, taken = self._empty(share_bytes), self._taken
        cards = [capacity - used for capacity, used in zip(empty.cards, taken.cards, strict=True)]
        free = FreeMemory(empty.total - taken.total, empty.host - taken.host, cards)
        for each in closing:
            free.give(each.holding)
            if each.awake is not None and each.asleep is not None and each.stage is Stage.CLOSING:  # it is going to sleep
                free.give(as_parked(each.asleep) if each.must_park else each.asleep, -1)
        return free


def _freed_by_eviction(residency: Residency) -> Holding:
    """Return the memory that a model frees, leaving aside the RAM that its weights would move to."""
    held, asleep = residency.footprint, residency.unparked or residency.asleep
    if held is None or asleep is None or asleep.footprint is None or residency.stage not in (Stage.READY, Stage.LOADING):
        return residency.holding
    gpu_bytes = max(0, held.gpu_bytes - asleep.footprint.gpu_bytes)
    return Holding(held.gpus * gpu_bytes, Footprint(held.gpus, gpu_bytes, 0, held.cards))
