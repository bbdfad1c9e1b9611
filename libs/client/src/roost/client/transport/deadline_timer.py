"""Waiting until a time that moves with everything that is heard: one timer of the loop, whatever the number of waits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import TracebackType


class DeadlineTimer:
    """As `asyncio.timeout_at` around each wait, without setting and taking back a timer each time.

    State: the timer that is set, which may ring too early and is then set anew; the task that waits now, and until when. One waits at a
    time. Close it in the end.

    When the time is up, `on_expiry` gets the function that interrupts the wait. It may call that at once, later, or never.
    """

    def __init__(self, on_expiry: Callable[[Callable[[], None]], None] = lambda interrupt: interrupt()) -> None:
        self._on_expiry = on_expiry
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: asyncio.Task[object] | None = None
        self._rings_at = self._until = 0.0
        self._cancelled_before = 0
        self._is_over = False

    def until(self, when: float) -> DeadlineTimer:
        """For a `with` around a wait, which raises TimeoutError then, by the loop's clock."""
        self._until = when
        if self._timer is None or self._rings_at > when:
            self._set(when)
        return self

    def __enter__(self) -> None:
        task = self._waiting = asyncio.current_task(self._loop)
        self._cancelled_before = 0 if task is None else task.cancelling()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        task, self._waiting = self._waiting, None
        if task is None or not self._is_over:
            return
        self._is_over = False
        is_ours = task.uncancel() <= self._cancelled_before  # else somebody else wants it to end, too
        task = None  # it keeps the error that ends it, whose frames would keep it: a circle for the garbage collector
        if is_ours and isinstance(error, asyncio.CancelledError):
            raise TimeoutError from None

    def _set(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._rings_at = self._loop.call_at(when, self._ring), when

    def _ring(self) -> None:
        self._timer = None
        if self._waiting is None:
            return
        if self._loop.time() < self._until:
            self._set(self._until)
        else:
            self._on_expiry(self._interrupt)

    def _interrupt(self) -> None:
        if self._waiting is not None and not self._is_over:
            self._is_over = True
            self._waiting.cancel()

    def close(self) -> None:
        """The timer is taken back. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
