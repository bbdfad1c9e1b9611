"""Memory pools: a worker with GPUs has one for the host and one per GPU. Workers and schedulers share these rules.

A model must fit the worker's total budget, the host pool, and each of the GPUs that it runs on. A worker without GPUs has no pools.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from roost.cluster.errors import MORE_MEMORY, ModelTooLarge
from roost.cluster.memory.card_choice import CardPreference
from roost.cluster.sizes import format_size

HOST: Final = "host"
MAX_GPUS: Final = 64  # per worker; 8 GPUs with 7 MIG instances each are 56
_new_tuple: Final = tuple.__new__  # twice as fast as the NamedTuple constructor


class MemoryPool(NamedTuple):
    """One memory pool of a worker: the host's RAM or one GPU's memory. Worker reports list the host first, then the GPUs.

    `capacity_bytes` is what models may use, and `used_bytes` what is allotted to them. For a GPU, `total_bytes` is its whole memory,
    `other_bytes` what other programs use, `utilization` 0.0-1.0 (None if unknown) and `device` its product name.
    """

    name: str
    capacity_bytes: int
    used_bytes: int = 0
    total_bytes: int = 0
    other_bytes: int = 0
    utilization: float | None = None
    device: str = ""


class Footprint(NamedTuple):
    """How a model's memory is divided: `gpu_bytes` on each of `gpus` GPUs, and `host_bytes` in host RAM.

    `cards` lists the indexes of the model's GPUs on its worker. It is empty until they are chosen. If the GPUs hold different amounts,
    `shares` lists them in the order of `cards`, and `gpu_bytes` is the smallest. `avoided` lists the GPUs that may not be chosen, because
    other replicas of the model have them. It is not reported.
    """

    gpus: int
    gpu_bytes: int
    host_bytes: int
    cards: tuple[int, ...] = ()
    shares: tuple[int, ...] = ()
    avoided: tuple[int, ...] = ()

    @classmethod
    def of(cls, gpu_sizes: Sequence[int], host_bytes: int, cards: tuple[int, ...] = ()) -> Footprint:
        """Return the footprint of a model that takes `gpu_sizes` bytes on its GPUs."""
        return cls(len(gpu_sizes), min(gpu_sizes, default=0), host_bytes, cards, tuple(gpu_sizes) if len(set(gpu_sizes)) > 1 else ())

    @property
    def gpu_sizes(self) -> tuple[int, ...]:
        """The bytes on each of the model's GPUs, in the order of `cards`."""
        return self.shares or (self.gpu_bytes,) * self.gpus


class Holding(NamedTuple):
    """The memory that one model uses or needs: its total size and, if known, its split over host and GPUs (`footprint`)."""

    size_bytes: int
    footprint: Footprint | None = None

    @property
    def host_bytes(self) -> int:
        return self.size_bytes if self.footprint is None else self.footprint.host_bytes

    def on(self, cards: tuple[int, ...]) -> Holding:
        """Return a copy of this memory requirement, assigned to the GPUs with these indexes."""
        footprint = self.footprint
        if footprint is None:
            return self
        return _new_tuple(Holding, (self.size_bytes, _new_tuple(Footprint, (*footprint[:3], cards, footprint.shares, ()))))

    def avoiding(self, cards: tuple[int, ...]) -> Holding:
        """Return a copy of this memory requirement that may not use the GPUs with these indexes either."""
        footprint = self.footprint
        if footprint is None or not cards:
            return self
        return Holding(self.size_bytes, footprint._replace(avoided=tuple(sorted({*footprint.avoided, *cards}))))


class Eviction(NamedTuple):
    """How to fit a model on a worker: the GPUs to load it on, and the list indexes of the loaded models to evict first."""

    cards: tuple[int, ...]
    victims: tuple[int, ...]


class FreeMemory:
    """One worker's free bytes (in total, on the host and per GPU), for trying out loads and evictions. Counts may be negative.

    Without a `preference`, a model gets the GPUs with the most free memory.
    """

    __slots__ = ("cards", "host", "preference", "total")

    def __init__(self, total: int, host: int, cards: list[int]) -> None:
        self.total = total
        self.host = host
        self.cards = cards
        self.preference: CardPreference | None = None

    def copy(self) -> FreeMemory:
        other = FreeMemory(self.total, self.host, self.cards.copy())
        other.preference = self.preference
        return other

    def give(self, held: Holding, times: int = 1) -> None:
        """Add a model's memory to the free byte counts, to simulate evicting it. Pass `times=-1` to simulate loading it instead."""
        size_bytes, footprint = held
        self.total += times * size_bytes
        if footprint is None:
            self.host += times * size_bytes
            return
        self.host += times * footprint.host_bytes
        shares = footprint.shares
        for at, card in enumerate(footprint.cards):
            if 0 <= card < len(self.cards):  # a report may name a GPU that it does not list
                self.cards[card] += times * (shares[at] if shares else footprint.gpu_bytes)

    def claim(self, wanted: Holding) -> None:
        """Count a new model's memory as used, on the GPUs with the most free memory. The free byte counts may go negative."""
        self.give(wanted if wanted.footprint is None else wanted.on(self._emptiest(wanted.footprint)), -1)

    def has_space_for(self, wanted: Holding) -> bool:
        """Return whether a model fits in the free memory: on the GPUs already assigned to it, or on any GPUs if none are assigned."""
        size_bytes, footprint = wanted
        if footprint is None:
            return size_bytes <= self.total and size_bytes <= self.host
        if size_bytes > self.total or footprint.host_bytes > self.host:
            return False
        if footprint.cards:
            return self.fits_on(footprint.cards, wanted)
        gpus = footprint.gpus
        if footprint.shares or footprint.avoided:
            return self.fits_on(self._emptiest(footprint), wanted)
        return not gpus or (gpus <= len(self.cards) and sorted(self.cards)[-gpus] >= footprint.gpu_bytes)

    def gpus_for(self, wanted: Holding) -> tuple[int, ...] | None:
        """Return the indexes of GPUs on which a model fits without an eviction, or None."""
        if not self.has_space_for(wanted):
            return None
        footprint = wanted.footprint
        if footprint is None or footprint.cards:
            return () if footprint is None else footprint.cards
        if self.preference is None or footprint.shares:
            return self._emptiest(footprint)
        with_space = [card for card in self._allowed(footprint) if self.cards[card] >= footprint.gpu_bytes]
        return tuple(sorted(self.preference.best_first(with_space, self.cards, footprint.gpu_bytes)[: footprint.gpus]))

    def eviction_for(self, wanted: Holding, candidates: Iterable[Holding]) -> Eviction | None:
        """Choose GPUs for a new model and the loaded models (`candidates`) to evict, or return None if evicting all is not enough.

        1. Take candidates in their order until the model fits.
        2. Of the GPUs that then have space, choose those that were emptiest.
        3. Going backwards, keep each candidate whose memory is not needed after all, such as those on other GPUs.
        """
        if (cards := self.gpus_for(wanted)) is not None:
            return Eviction(cards, ())
        after, taken = self.copy(), []
        for candidate in candidates:
            after.give(candidate)
            taken.append(candidate)
            if after.has_space_for(wanted):
                break
        else:
            return None
        footprint = wanted.footprint
        cards = () if footprint is None else footprint.cards
        if footprint is not None and footprint.shares:
            cards = after.gpus_for(wanted) or ()
        elif footprint is not None and not cards:
            gpu_bytes = footprint.gpu_bytes
            with_space = [card for card in after._allowed(footprint) if after.cards[card] >= gpu_bytes]  # noqa: SLF001
            if len(with_space) > footprint.gpus:
                with_space = sorted(sorted(with_space, key=self.cards.__getitem__, reverse=True)[: footprint.gpus])
            cards = tuple(with_space)
        victims = [len(taken) - 1]  # the model did not fit without the last one
        for at in range(len(taken) - 2, -1, -1):
            after.give(taken[at], -1)
            if not after.fits_on(cards, wanted):
                after.give(taken[at])
                victims.insert(0, at)
        return _new_tuple(Eviction, (cards, tuple(victims)))

    def _allowed(self, footprint: Footprint) -> list[int]:
        return [card for card in range(len(self.cards)) if card not in footprint.avoided]

    def _emptiest(self, footprint: Footprint) -> tuple[int, ...]:
        """Return the GPUs with the most free memory. The largest share gets the emptiest."""
        cards, shares = sorted(self._allowed(footprint), key=self.cards.__getitem__, reverse=True)[: footprint.gpus], footprint.shares
        if not shares:
            return tuple(sorted(cards))
        largest_first = sorted(range(len(shares)), key=shares.__getitem__, reverse=True)
        return tuple([card for _, card in sorted(zip(largest_first, cards, strict=False))])

    def fits_on(self, cards: tuple[int, ...], wanted: Holding) -> bool:
        """Return whether a model fits on exactly these GPUs without an eviction."""
        if wanted.size_bytes > self.total or wanted.host_bytes > self.host:
            return False
        footprint = wanted.footprint
        if footprint is None:
            return True
        return len(cards) == footprint.gpus and all(
            0 <= card < len(self.cards) and self.cards[card] >= size_bytes
            for card, size_bytes in zip(cards, footprint.gpu_sizes, strict=True)
        )


def too_large(
    name: str, wanted: Holding, budget_bytes: int, pools: Sequence[MemoryPool], remedy: str = MORE_MEMORY
) -> ModelTooLarge | None:
    """Return the error for a model that would not fit a worker even if that worker were empty, or None if it would fit.

    `remedy` applies if it lacks RAM or exceeds the total budget.
    """
    footprint, capacities = wanted.footprint, sorted([pool.capacity_bytes for pool in pools[1:]], reverse=True)
    if footprint is not None and footprint.gpus:
        sizes = sorted(footprint.gpu_sizes, reverse=True)
        if footprint.gpus > len(capacities):
            lacking = [(footprint.gpu_bytes, 0)]
        else:
            lacking = [(size_bytes, capacity) for size_bytes, capacity in zip(sizes, capacities, strict=False) if size_bytes > capacity]
        if lacking:
            has = f"its GPUs have {', '.join(map(format_size, capacities))} for models" if capacities else "it has no GPU"
            needs = f"{format_size(footprint.gpu_bytes)} on {'1 GPU' if footprint.gpus == 1 else f'each of {footprint.gpus} GPUs'}"
            if footprint.shares:
                needs = f"{', '.join(map(format_size, sizes))} on {footprint.gpus} GPUs"
            return ModelTooLarge(name, *lacking[-1], f"{needs} of a worker, but {has}; change its `gpus` or `size` in models.toml", "")
    if pools and wanted.host_bytes > pools[0].capacity_bytes:
        detail = f"{format_size(wanted.host_bytes)} of host memory, but the worker's host budget is {format_size(pools[0].capacity_bytes)}"
        return ModelTooLarge(name, wanted.host_bytes, pools[0].capacity_bytes, detail, remedy)
    return ModelTooLarge(name, wanted.size_bytes, budget_bytes, "", remedy) if wanted.size_bytes > budget_bytes else None
