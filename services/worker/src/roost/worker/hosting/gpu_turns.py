"""Let one model at a time start, sleep, wake or stop on each GPU.

vLLM and SGLang size their KV cache from how a GPU's free memory changes while they start, so another process's change misleads them.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager


class GpuTurns:
    """One first-come, first-served lock per GPU."""

    def __init__(self) -> None:
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    @property
    def is_busy(self) -> bool:
        """Whether a model is starting, going to sleep, waking or stopping on any GPU."""
        return any(lock.locked() for lock in self._locks.values())

    @asynccontextmanager
    async def take(self, cards: Iterable[int]) -> AsyncIterator[None]:
        """Wait for the GPUs with these indexes, and keep other models' changes off them during the block."""
        async with AsyncExitStack() as held:
            for card in sorted(cards):  # a fixed order rules out deadlock
                await held.enter_async_context(self._locks[card])
            yield
