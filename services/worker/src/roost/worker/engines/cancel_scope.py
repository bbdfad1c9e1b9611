"""Interrupt a group of asyncio waits at once, without the cost of an extra task per wait."""

import asyncio
from collections.abc import Awaitable


class ScopeCancelled(Exception):
    """Raised by `CancelScope.wait` if `cancel` was called before or during the wait."""


class CancelScope:
    """A group of waits that all raise ScopeCancelled once `cancel` is called. Use it from one event loop."""

    def __init__(self) -> None:
        self._waiting: set[asyncio.Timeout] = set()
        self.is_cancelled = False

    async def wait[T](self, awaitable: Awaitable[T], timeout_s: float) -> T:
        """Await `awaitable` and return its result. Raises ScopeCancelled, or TimeoutError after `timeout_s`."""
        scope: asyncio.Timeout | None = None
        try:
            async with asyncio.timeout(0.0 if self.is_cancelled else timeout_s) as scope:
                self._waiting.add(scope)
                return await awaitable
        except TimeoutError:
            if self.is_cancelled:
                raise ScopeCancelled from None
            raise
        finally:
            if scope is not None:
                self._waiting.discard(scope)

    def cancel(self) -> None:
        """Make all current `wait` calls raise ScopeCancelled. Later calls raise it as soon as they would block. Idempotent."""
        self.is_cancelled = True
        for scope in self._waiting:
            if not scope.expired():
                scope.reschedule(asyncio.get_running_loop().time())
