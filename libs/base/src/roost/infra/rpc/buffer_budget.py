"""Bound the memory of the large messages that are arriving at one server or connection, however slow their senders are."""

import math
import time
from collections.abc import Callable
from typing import Final

from roost.cluster.sizes import format_size

BUDGET_BYTES: Final = 256 << 20
STALL_S: Final = 2.0
MIN_GROWTH: Final = 1 / 30  # of a healthy buffer in STALL_S; a steady sender falls below that after a minute


class Transfer:
    """The buffer of one call that receives large messages. `evict` ends the call with a reason."""

    def __init__(self, evict: Callable[[str], None]) -> None:
        self.evict = evict
        self.size_bytes = 0
        self.since = 0.0  # when the buffer last shrank or was empty
        self.began_at = math.inf
        self.grown_at = 0.0  # when it last shrank or grew by MIN_GROWTH
        self.grown_bytes = 0  # its size then


class BufferBudget:
    """Counts the transfers' buffered bytes. Above the limit, it ends one transfer after another.

    Stalled and slow ones go first, by how much they have held for how long. If all are healthy, the newest goes, since it loses least.
    A sender that waited for memory instead could be kept waiting by senders that have stalled.
    """

    def __init__(self, limit_bytes: int = BUDGET_BYTES, clock: Callable[[], float] = time.monotonic) -> None:
        self.used_bytes = 0
        self._limit_bytes = limit_bytes
        self._clock = clock
        self._transfers: set[Transfer] = set()

    def resize(self, transfer: Transfer, size_bytes: int) -> None:
        """Record what a transfer buffers now; 0 when it has ended."""
        if not 0 < transfer.size_bytes <= size_bytes:
            transfer.since = self._clock()
            transfer.began_at = min(transfer.began_at, transfer.since)
        if size_bytes < transfer.size_bytes or size_bytes > (1 + MIN_GROWTH) * transfer.grown_bytes:
            transfer.grown_at, transfer.grown_bytes = self._clock(), size_bytes
        self.used_bytes += size_bytes - transfer.size_bytes
        transfer.size_bytes = size_bytes
        if not size_bytes:
            self._transfers.discard(transfer)
            return
        self._transfers.add(transfer)
        while self.used_bytes > self._limit_bytes:
            self._evict_one()

    def _evict_one(self) -> None:
        now = self._clock()
        slow = [each for each in self._transfers if now - each.grown_at > STALL_S]
        if slow:
            victim = max(slow, key=lambda each: each.size_bytes * (now - each.since))
        else:
            victim = max(self._transfers, key=lambda each: each.began_at)
        self.resize(victim, 0)
        victim.evict(f"more than {format_size(self._limit_bytes)} of large messages are arriving; send this one again later")
