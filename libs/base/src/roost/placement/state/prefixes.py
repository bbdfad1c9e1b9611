"""Track which workers probably have a prompt prefix in their KV cache, based on where this scheduler sent it. Pure.

Each block hash covers all preceding blocks, so a flat table acts as a radix tree. It holds at most MAX_BLOCKS_TRACKED blocks (LRU) with
MAX_HOLDERS workers each. It is approximate: engines evict prefixes without reporting it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

MAX_BLOCKS_TRACKED: Final = 65_536  # about 350 bytes each: 23 MB, or thousands of long conversations
MAX_HOLDERS: Final = 8  # a prefix cached on more workers needs no special routing


class CachedPrefix(NamedTuple):
    """The number of prefix blocks that a worker has cached, and when the prefix was last sent to it."""

    blocks: int
    sent_at: float


class PrefixIndex:
    """Maps (model, block hash) to the workers that were sent that prefix."""

    def __init__(self) -> None:
        self._sent: OrderedDict[tuple[str, int], dict[str, float]] = OrderedDict()

    def record(self, model: str, prefix: Sequence[int], node_id: str, now: float) -> None:
        """Record that a prompt with this prefix was sent to the worker."""
        table = self._sent
        for block in reversed(prefix):  # reversed so that the most shared (first) blocks are evicted last
            key = (model, block)
            holders = table.setdefault(key, {})
            table.move_to_end(key)
            holders.pop(node_id, None)
            holders[node_id] = now
            if len(holders) > MAX_HOLDERS:
                del holders[next(iter(holders))]
        while len(table) > MAX_BLOCKS_TRACKED:
            table.popitem(last=False)

    def lookup(self, model: str, prefix: Sequence[int]) -> Mapping[str, CachedPrefix]:
        """Return the longest cached part of the prefix for each worker."""
        found: dict[str, CachedPrefix] = {}
        for blocks, block in enumerate(prefix, 1):
            holders = self._sent.get((model, block))
            if holders is None:
                break
            for node_id, sent_at in holders.items():
                found[node_id] = CachedPrefix(blocks, sent_at)
        return found

    def __len__(self) -> int:
        return len(self._sent)

    def __repr__(self) -> str:
        return f"<PrefixIndex {len(self._sent)} blocks>"
