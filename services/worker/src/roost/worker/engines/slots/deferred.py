"""Wake the tasks that a llama.cpp server has deferred for a busy slot, and has left in its queue although the slot is free.

Each time that a slot becomes free, the server retries one deferred task: a completion that names the slot, or else the oldest. A save,
restore or erase frees no slot when it ends, so nothing is retried after it. The next task then waits for the end of another request, and
the worker may hold back all requests until that task is done.

A completion with an empty prompt frees its slot at once and keeps the slot's tokens, so it causes one more retry. It must name the
slot's LoRA adapters, or the server would drop those tokens at the next request.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from roost.worker.engines.upstream.watch import ServerWatch
from roost.worker.kvcache.slots import AdapterScales, SlotStatus

CHECK_S: Final = 0.25
CHECKS: Final = 2  # in a row, since one list of the slots may overtake the response of a task that has just ended
PROMPT_S: Final = 2.0  # without a list, an empty prompt may itself be deferred for a busy slot, so it is withdrawn after this time
_UNLISTED: Final = SlotStatus(is_busy=False, tokens=-1)  # a server may have its list turned off

Statuses = Mapping[int, SlotStatus]


class DeferredTasks:
    """Watches one server's slot actions. `complete_empty` sends an empty prompt to a slot."""

    def __init__(
        self,
        watch: ServerWatch,
        list_slots: Callable[[], Awaitable[Statuses]],
        complete_empty: Callable[[int, AdapterScales], Awaitable[None]],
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
            await self._check(number, lambda: not ended.is_set(), _can_run_empty_prompt)
        await self._check(number, lambda: self._watch.has_request, _is_server_idle)  # the end of a running request would cause the retry

    async def _check(self, number: int, is_waiting: Callable[[], bool], may_wake: Callable[[Statuses, int], bool]) -> None:
        """Send an empty prompt to a slot if a task still waits after the server has read its queue, and `may_wake` holds throughout."""
        statuses: Statuses = {}
        checks = 0
        while checks < CHECKS:
            await asyncio.sleep(CHECK_S)
            if not is_waiting():
                return
            before, statuses = statuses, await self._list_slots()
            if not may_wake(statuses, number):
                return
            checks += _has_read_queue(before, statuses)
        if is_waiting():
            timeout_s = None if statuses else PROMPT_S  # for a free slot it waits out the current batch, however slow that is
            with suppress(TimeoutError):
                await asyncio.wait_for(self._complete_empty(number, statuses.get(number, _UNLISTED).adapters), timeout_s)


def _can_run_empty_prompt(statuses: Statuses, number: int) -> bool:
    """Return whether a slot is free, and could join the server's batch. That has only requests with the same LoRA adapters."""
    own = statuses.get(number, _UNLISTED)
    return not own.is_busy and all(each.adapters == own.adapters for each in statuses.values() if each.is_busy)


def _is_server_idle(statuses: Statuses, _number: int) -> bool:
    return not any(each.is_busy for each in statuses.values())


def _has_read_queue(before: Statuses, now: Statuses) -> bool:
    """Return whether the server has been between two batches, where it takes new tasks.

    A build that counts its slots' tokens lists them during a batch too, and the counts then stand still.
    """
    is_counting = any(each.is_busy and each.tokens >= 0 for each in now.values())
    return not is_counting or (bool(before) and now != before)
