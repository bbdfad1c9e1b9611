"""A server's KV cache: running requests pin their blocks, and the others are evicted least recently used first."""

from collections import OrderedDict
from typing import NamedTuple


class Allocation(NamedTuple):
    """The space of one request: blocks that others may share, and `private_tokens` for the rest of its prompt and its response."""

    ids: list[int]
    block_tokens: int
    private_tokens: int

    @property
    def tokens(self) -> int:
        return len(self.ids) * self.block_tokens + self.private_tokens


class PrefixCache:
    """Holds at most `capacity_tokens`, pinned or idle."""

    def __init__(self, capacity_tokens: int) -> None:
        self._capacity_tokens = capacity_tokens
        self._pins: dict[int, int] = {}  # the number of requests, by block
        self._idle: OrderedDict[int, int] = OrderedDict()  # tokens by block, in order of eviction
        self._pinned_tokens = 0
        self._idle_tokens = 0

    @property
    def fill(self) -> float:
        """The share of the cache that running requests take."""
        return self._pinned_tokens / max(1, self._capacity_tokens)

    def fits(self, wanted: Allocation) -> bool:
        """Return whether the running requests leave enough space."""
        shared_tokens = _leading(wanted.ids, self._pins, {}) * wanted.block_tokens
        return self._pinned_tokens + wanted.tokens - shared_tokens <= self._capacity_tokens

    def cached_tokens(self, wanted: Allocation) -> int:
        """Return how many of an allocation's leading tokens are cached."""
        return _leading(wanted.ids, self._pins, self._idle) * wanted.block_tokens

    def pin(self, wanted: Allocation) -> int:
        """Take the space for an allocation that fits. Return how many of its leading tokens were cached."""
        cached_tokens = self.cached_tokens(wanted)
        self._pinned_tokens += wanted.private_tokens
        for block in wanted.ids:
            pins = self._pins.get(block, 0)
            self._pins[block] = pins + 1
            if not pins:
                self._pinned_tokens += wanted.block_tokens
                self._idle_tokens -= self._idle.pop(block, 0)
        while self._pinned_tokens + self._idle_tokens > self._capacity_tokens:
            _, tokens = self._idle.popitem(last=False)
            self._idle_tokens -= tokens
        return cached_tokens

    def release(self, held: Allocation, computed_blocks: int) -> None:
        """Free an allocation, and keep its first `computed_blocks`. The last of them is evicted first, so a prefix stays usable."""
        ids, block_tokens, private_tokens = held
        self._pinned_tokens -= private_tokens
        for position in reversed(range(len(ids))):
            block = ids[position]
            pins = self._pins.pop(block)
            if pins > 1:
                self._pins[block] = pins - 1
                continue
            self._pinned_tokens -= block_tokens
            if position < computed_blocks:
                self._idle[block] = block_tokens
                self._idle_tokens += block_tokens


def _leading(ids: list[int], pinned: dict[int, int], idle: dict[int, int]) -> int:
    """Count the blocks before the first that is in neither table."""
    for position, block in enumerate(ids):
        if block not in idle and block not in pinned:
            return position
    return len(ids)
