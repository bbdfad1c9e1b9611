"""Choose among the GPUs on which a model fits without an eviction. The worker does this, and schedulers predict it with the same code.

1. A GPU on which nothing runs or starts comes first, so busy models get GPUs of their own.
2. Then one that a large model does not need, so quiet models share. A model is large if it takes more than half of a GPU.
3. Then the least busy, and then the emptiest.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

MAX_ABSENT: Final = 64  # models of a catalogue that memory is kept free for


class CardPreference(NamedTuple):
    """What decides among a worker's GPUs, beside their free memory.

    - `requests`: on each GPU. A start in progress counts as one.
    - `large_sizes`: the bytes that the large models which are not in memory need of each of their GPUs, largest first.
    """

    requests: Sequence[float]
    large_sizes: Sequence[int]

    def best_first(self, cards: Iterable[int], free_bytes: Sequence[int], size_bytes: int) -> list[int]:
        """Order GPUs for a model that takes `size_bytes` of each."""
        kept = self._kept(free_bytes)

        def rank(card: int) -> tuple[bool, bool, float, int]:
            is_needed = size_bytes < kept.get(card, 0) > free_bytes[card] - size_bytes
            return self.requests[card] > 0, is_needed, self.requests[card], -free_bytes[card]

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
    capacities: Sequence[int], running: Iterable[tuple[Sequence[int], float]], absent: Iterable[Sequence[int]]
) -> CardPreference:
    """Return the preference of a worker. `running` has each replica's GPUs and requests, and `absent` each other model's GPU sizes."""
    requests = [0.0] * len(capacities)
    for cards, count in running:
        for card in cards:
            if card < len(requests):
                requests[card] += count
    most_bytes = max(capacities)
    large = [size for sizes in absent if len(sizes) <= len(capacities) for size in sizes if most_bytes / 2 < size <= most_bytes]
    return CardPreference(requests, sorted(large, reverse=True))
