"""Choose among the GPUs on which a model fits without an eviction. The worker does this, and schedulers predict it with the same code.

1. A GPU on which nothing runs or starts comes first, so busy models get GPUs of their own.
2. Then one that a large model does not need, so quiet models share. A model is large if it takes more than half of a GPU.
3. Then the least busy, and then the emptiest. Sleepers count with the memory that they need to wake.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

MAX_ABSENT: Final = 64  # models of a catalogue that memory is kept free for


class CardPreference(NamedTuple):
    """What decides among a worker's GPUs, beside their free memory.

    - `requests`: on each GPU. A start in progress counts as one.
    - `large_sizes`: the bytes that the large models which are not in memory need of each of their GPUs, largest first.
    - `sleeping_bytes`: what each GPU's sleepers have when they are awake.
    """

    requests: Sequence[int]
    large_sizes: Sequence[int]
    sleeping_bytes: Sequence[int]

    def best_first(self, cards: Iterable[int], free_bytes: Sequence[int], size_bytes: int) -> list[int]:
        """Order GPUs for a model that takes `size_bytes` of each."""
        kept = self._kept(free_bytes)

        def rank(card: int) -> tuple[bool, bool, int, int]:
            is_needed = size_bytes < kept.get(card, 0) > free_bytes[card] - size_bytes
            return self.requests[card] > 0, is_needed, self.requests[card], self.sleeping_bytes[card] - free_bytes[card]

        return sorted(cards, key=rank)

    def _kept(self, free_bytes: Sequence[int]) -> dict[int, int]:
        """Return the bytes to keep free on each GPU. The largest size gets the emptiest."""
        kept: dict[int, int] = {}
        emptiest = sorted(range(len(free_bytes)), key=free_bytes.__getitem__, reverse=True)
        for size_bytes in self.large_sizes:
            if len(kept) < len(emptiest) and free_bytes[emptiest[len(kept)]] >= size_bytes:
                kept[emptiest[len(kept)]] = size_bytes
        return kept


def card_preference(
    capacities: Sequence[int],
    running: Iterable[tuple[Sequence[int], int]],
    sleeping: Iterable[tuple[Sequence[int], int]],
    absent: Iterable[Sequence[int]],
) -> CardPreference:
    """Return the preference of a worker.

    `running` has each replica's GPUs and requests, `sleeping` each sleeper's GPUs and bytes, and `absent` each other model's GPU sizes.
    """
    most_bytes = max(capacities)
    large = [size for sizes in absent if len(sizes) <= len(capacities) for size in sizes if most_bytes / 2 < size <= most_bytes]
    return CardPreference(_by_card(len(capacities), running), sorted(large, reverse=True), _by_card(len(capacities), sleeping))


def _by_card(count: int, amounts: Iterable[tuple[Sequence[int], int]]) -> list[int]:
    totals = [0] * count
    for cards, amount in amounts:
        for card in cards:
            if card < count:
                totals[card] += amount
    return totals
