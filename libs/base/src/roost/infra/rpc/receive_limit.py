"""Limit how many large requests are received concurrently. By default, gRPC reads every request as soon as its call starts."""

import asyncio
from collections import deque
from typing import Final

from roost.infra.rpc.buffer_budget import BUDGET_BYTES, BufferBudget

MAX_CONCURRENCY: Final = 8  # 128 MiB if all have the maximum size; a small request takes under 1 ms
LARGE_CONCURRENCY: Final = 2  # limit while large requests arrive, because `request_memory` counts a request only once it is received
LARGE_BYTES: Final = 1024 * 1024
SLOT_TIMEOUT_S: Final = 2.0  # a slow or stalled request releases its slot after this time


class ReceiveLimiter:
    """A FIFO semaphore that bounds memory by limiting how many requests are read from the network at once.

    A slot expires after `timeout_s`, so that a stalled upload cannot block others. The limit drops to LARGE_CONCURRENCY after a large
    request, and grows by 1 after each small one. `buffers` bounds the requests that have outlasted their slots.
    """

    def __init__(self, max_concurrency: int = MAX_CONCURRENCY, timeout_s: float = SLOT_TIMEOUT_S, buffer_bytes: int = BUDGET_BYTES) -> None:
        self.buffers = BufferBudget(buffer_bytes)
        self._max_concurrency = self._allowed = max_concurrency
        self._timeout_s = timeout_s
        self._open: deque[asyncio.TimerHandle] = deque()
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def acquire(self) -> None:
        """Wait for a slot to receive a request."""
        if len(self._open) >= self._allowed or self._waiting:
            granted = asyncio.get_running_loop().create_future()
            self._waiting.append(granted)
            try:
                await granted
            except asyncio.CancelledError:
                if granted.done() and not granted.cancelled():
                    self._close()  # release the slot that was just granted
                raise
        else:
            self._begin()

    def release(self, size_bytes: int = 0) -> None:
        """Free a slot after a request has fully arrived. After a large request, fewer requests may be received at once."""
        self._allowed = min(self._max_concurrency, LARGE_CONCURRENCY if size_bytes >= LARGE_BYTES else self._allowed + 1)
        self._close()

    def _close(self) -> None:
        if self._open:
            self._open.popleft().cancel()
        self._admit_waiters()

    def _begin(self) -> None:
        self._open.append(asyncio.get_running_loop().call_later(self._timeout_s, self._expire))

    def _expire(self) -> None:
        """Stop counting a stalled upload against the concurrency limit, so that the next request can be received.

        All uploads have the same timeout, so the expired one is the oldest.
        """
        self._open.popleft()
        self._admit_waiters()

    def _admit_waiters(self) -> None:
        while self._waiting and len(self._open) < self._allowed:
            granted = self._waiting.popleft()
            if not granted.done():
                self._begin()
                granted.set_result(None)
