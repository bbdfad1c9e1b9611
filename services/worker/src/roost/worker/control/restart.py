"""Whether a worker's process is to start anew, and when it may: what a restart by an operator comes to here."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

HANDOVER_S: Final = 2.0  # for streams to end that other workers go on with


class Restart:
    """State: whether it is to start anew, and how many seconds what it has may take before (None: any)."""

    def __init__(self) -> None:
        self._wanted = asyncio.Event()
        self._grace_s: float | None = None

    def decide(self, *, is_wanted: bool, grace_s: float | None) -> None:
        """The latest word holds."""
        self._grace_s = grace_s
        if is_wanted:
            self._wanted.set()
        else:
            self._wanted.clear()

    async def due(self, wait_idle: Callable[[], Awaitable[None]]) -> None:
        """Returns when the process is to start anew and nothing is left that could still end or go on elsewhere."""
        while True:
            await self._wanted.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if self._grace_s is None else self._grace_s + HANDOVER_S):
                    await wait_idle()
            if self._wanted.is_set():
                return

    def __repr__(self) -> str:
        return f"<FreshStart {'wanted' if self._wanted.is_set() else 'not wanted'}>"
