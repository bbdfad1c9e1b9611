"""Do work for each of many items on the event loop, without pausing the streams that share it."""

import asyncio
from collections.abc import Iterable
from typing import Final

SLICE_ITEMS: Final = 200  # about 3 ms of encoding or decoding models


async def collect_in_slices[T](items: Iterable[T]) -> list[T]:
    """Run a lazy iterable to its end, and let other tasks run after every SLICE_ITEMS items. They may change its source.

    A thread would be slower for the streams: the event loop would wait for the GIL after each system call.
    """
    collected: list[T] = []
    for item in items:
        collected.append(item)
        if len(collected) % SLICE_ITEMS == 0:
            await asyncio.sleep(0)
    return collected
