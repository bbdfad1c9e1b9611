"""Track an administrator's restart command and wait until the worker process can restart."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from roost.worker.tasks import wait_at_most

MIGRATION_TIMEOUT_S: Final = 2.0  # time allowed for migrating streams to end


class Restart:
    """A pending restart request and its grace period in seconds (None for no limit). `check` raises if the worker could not start again."""

    def __init__(self) -> None:
        self.check: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        self._wanted = asyncio.Event()
        self._grace_s: float | None = None

    @property
    def is_wanted(self) -> bool:
        return self._wanted.is_set()

    def set_requested(self, *, is_wanted: bool, grace_s: float | None) -> None:
        """Request or cancel a restart of the worker process. The latest call wins."""
        self._grace_s = grace_s
        if is_wanted:
            self._wanted.set()
        else:
            self._wanted.clear()

    async def wait_until_due(self, wait_idle: Callable[[], Awaitable[None]]) -> None:
        """Wait until a restart is requested and all requests have finished, migrated or timed out."""
        while True:
            await self._wanted.wait()
            await wait_at_most(None if self._grace_s is None else self._grace_s + MIGRATION_TIMEOUT_S, wait_idle())
            if self._wanted.is_set():
                return
