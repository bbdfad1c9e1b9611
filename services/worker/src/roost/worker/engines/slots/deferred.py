"""Wake the tasks that a llama.cpp server has deferred for a busy slot, and has left in its queue although the slot is free.

Each time that a slot becomes free, the server retries one deferred task: a completion that names the slot, or else the oldest. A save,
restore or erase frees no slot when it ends, so nothing is retried after it. The next task then waits for the end of another request, and
the worker may hold back all requests until that task is done.

A completion with an empty prompt frees its slot at once and keeps the slot's tokens, so it causes one more retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from roost.worker.engines.upstream.watch import ServerWatch
from roost.worker.kvcache.slots import SlotStatus

CHECK_S: Final = 0.25
IDLE_CHECKS: Final = 2  # in a row, since one list of the slots may overtake the response of a task that has just ended


class DeferredTasks:
    """Watches one server's slot actions. `complete_empty` sends an empty prompt to a slot."""

    def __init__(
        self,
        watch: ServerWatch,
        list_slots: Callable[[], Awaitable[Mapping[int, SlotStatus]]],
        complete_empty: Callable[[int], Awaitable[object]],
    ) -> None:
        self._watch = watch
        self._list_slots = list_slots
        self._complete_empty = complete_empty
        self._tasks: set[asyncio.Task[None]] = set()

    @contextmanager
    def action(self, number: int) -> Iterator[None]:
        """Wake the save, restore or erase of a slot that the block waits for, and afterwards a request that was deferred behind it."""
        ended = asyncio.Event()
        task = asyncio.create_task(self._wake(number, ended), name="wake a deferred task")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        try:
            yield
        finally:
            ended.set()

    def close(self) -> None:
        """Stop watching. Idempotent."""
        for task in self._tasks:
            task.cancel()

    async def _wake(self, number: int, ended: asyncio.Event) -> None:
        while not ended.is_set():
            if await self._is_action_left(number, ended):
                await self._complete_empty(number)
        if await self._is_request_left():
            await self._complete_empty(number)

    async def _is_action_left(self, number: int, ended: asyncio.Event) -> bool:
        """Return whether an action waits for a free slot. Without a list the slot counts as free: an empty prompt waits for a busy one."""
        for _ in range(IDLE_CHECKS):
            await asyncio.sleep(CHECK_S)
            if ended.is_set():
                return False
            status = (await self._list_slots()).get(number)
            if status is not None and status.is_busy:
                return False
        return not ended.is_set()

    async def _is_request_left(self) -> bool:
        """Return whether a request waits although all slots are free. If one is busy, its end causes the retry."""
        for _ in range(IDLE_CHECKS):
            await asyncio.sleep(CHECK_S)
            if not self._watch.has_request:
                return False
            statuses = await self._list_slots()
            if not statuses or any(status.is_busy for status in statuses.values()):
                return False
        return self._watch.has_request
