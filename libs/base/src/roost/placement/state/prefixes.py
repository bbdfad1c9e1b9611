"""Which workers have read how a prompt begins, as far as this decider has sent them there. Pure.

State: for each model and block of a beginning the workers that were sent it, and when. As a block's number stands for all before it, this
is a radix tree without its edges. Invariants: at most MAX_KNOWN blocks, of which the longest unused go first, and at most MAX_HOLDERS
workers each. It is a guess: an engine forgets beginnings as it needs the memory, and tells nobody.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

MAX_KNOWN: Final = 65_536  # of some 350 bytes: 23 MB, and thousands of long conversations
MAX_HOLDERS: Final = 8  # what more of them have read is cheap to find anywhere


class CachedPrefix(NamedTuple):
    """So many blocks of the beginning, last sent there at that time."""

    blocks: int
    sent_at: float


class PrefixIndex:
    """Mutable, one owner."""

    def __init__(self) -> None:
        self._sent: OrderedDict[tuple[str, int], dict[str, float]] = OrderedDict()

    def sent(self, model: str, prefix: Sequence[int], node_id: str, now: float) -> None:
        """A prompt that begins so goes to that worker."""
        known = self._sent
        for block in reversed(prefix):  # the first blocks, which most prompts share, are forgotten last
            key = (model, block)
            holders = known.setdefault(key, {})
            known.move_to_end(key)
            holders.pop(node_id, None)
            holders[node_id] = now
            if len(holders) > MAX_HOLDERS:
                del holders[next(iter(holders))]
        while len(known) > MAX_KNOWN:
            known.popitem(last=False)

    def known(self, model: str, prefix: Sequence[int]) -> Mapping[str, CachedPrefix]:
        """How much of the beginning each worker has read."""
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
        return f"<Prefixes {len(self._sent)} blocks>"
