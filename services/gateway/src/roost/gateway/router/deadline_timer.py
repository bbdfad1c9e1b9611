"""A timeout for a sequence of waits whose deadline keeps moving, using a single event loop timer."""

import asyncio
from collections.abc import Callable
from types import TracebackType


class DeadlineTimer:
    """A timeout that reuses one event loop timer for many awaits, which is cheaper than an `asyncio.timeout_at` for each.

    If the deadline has moved when the timer fires, the timer is set again. Otherwise `on_expiry(interrupt)` is called. That callback
    decides whether and when to abort the await by calling `interrupt()`.

    Only one task may wait at a time. Call `close` when done.
    """

    def __init__(self, on_expiry: Callable[[Callable[[], None]], None] = lambda interrupt: interrupt()) -> None:
        self._on_expiry = on_expiry
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: asyncio.Task[object] | None = None
        self._fires_at = self._until = 0.0
        self._cancelled_before = 0
        self._has_expired = False

    def until(self, when: float) -> DeadlineTimer:
        """Set the deadline, on the loop's clock. A wait inside the returned context manager raises TimeoutError at that time."""
        self._until = when
        if self._timer is None or self._fires_at > when:
            self._set(when)
        return self

    def __enter__(self) -> None:
        task = self._waiting = asyncio.current_task(self._loop)
        self._cancelled_before = 0 if task is None else task.cancelling()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        task, self._waiting = self._waiting, None
        if task is None or not self._has_expired:
            return
        self._has_expired = False
        is_ours = task.uncancel() <= self._cancelled_before  # otherwise the task was also cancelled from outside
        task = None  # break the cycle task -> exception -> frame -> task
        if is_ours and isinstance(error, asyncio.CancelledError):
            raise TimeoutError from None

    def _set(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._fires_at = self._loop.call_at(when, self._on_timer), when

    def _on_timer(self) -> None:
        self._timer = None
        if self._waiting is None:
            return
        if self._loop.time() < self._until:
            self._set(self._until)
        else:
            self._on_expiry(self._interrupt)

    def _interrupt(self) -> None:
        if self._waiting is not None and not self._has_expired:
            self._has_expired = True
            self._waiting.cancel()

    def close(self) -> None:
        """Cancel the timer. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
