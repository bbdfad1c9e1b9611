"""Bound the memory of the large messages that are arriving at one server or connection, however slow their senders are."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from roost.cluster.sizes import format_size

BUDGET_BYTES: Final = 256 << 20
STALL_S: Final = 2.0  # without new bytes
SLOW_S: Final = 60.0  # for one message


class Transfer:
    """The buffer of one call that receives large messages. `evict` ends the call with a reason."""

    def __init__(self, evict: Callable[[str], None]) -> None:
        self.evict = evict
        self.size_bytes = 0
        self.since = 0.0  # when the buffer last shrank or was empty
        self.grown_at = 0.0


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
        if size_bytes != transfer.size_bytes:
            transfer.grown_at = self._clock()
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
        slow = [each for each in self._transfers if now - each.grown_at > STALL_S or now - each.since > SLOW_S]
        if slow:
            victim = max(slow, key=lambda each: each.size_bytes * (now - each.since))
        else:
            victim = max(self._transfers, key=lambda each: each.since)
        self.resize(victim, 0)
        victim.evict(f"more than {format_size(self._limit_bytes)} of large messages are arriving; send this one again later")
