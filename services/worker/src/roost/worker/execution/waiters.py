"""Wake the requests and load commands that the core has granted, completed or rejected."""

import asyncio
from collections.abc import Callable

from roost.cluster.errors import (
    ModelLoadFailed,
)
from roost.worker.core.effects import Effect, Grant, Ready, Reject
from roost.worker.core.jobs import Holder
from roost.worker.driver import EffectDriver


class Waiters:
    """Holds one future for each request or load command, from its admission to its release."""

    def __init__(self, driver: EffectDriver, *, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._core = driver.core
        self._clock = clock
        self._waiting: dict[Holder, asyncio.Future[None]] = {}
        driver.add_observer(self._handle_effect, Grant, Ready, Reject)

    def wait(self, holder: Holder) -> asyncio.Future[None]:
        """Return a future that resolves when a queued request may run, or when the model of a load command is ready."""
        future = self._waiting[holder] = asyncio.get_running_loop().create_future()
        self._driver.dispatch()
        return future

    def release(self, holder: Holder, *, is_ok: bool = False) -> None:
        """End a request or load command, and free its slot and its hold on the model."""
        future = self._waiting.pop(holder)
        if future.done() and not future.cancelled():
            future.exception()  # mark the exception as retrieved; its caller is gone
        self._core.release(holder, self._clock(), is_ok=is_ok)
        self._driver.dispatch()

    def _handle_effect(self, effect: Effect) -> None:
        match effect:
            case Grant(holder) | Ready(holder) if holder in self._waiting:  # nobody waits for the restart of an idle model
                _resolve(self._waiting[holder])
            case Reject(holder, error) if holder in self._waiting:
                future = self._waiting[holder]
                if not future.done():  # copy a shared load error, so that each waiter gets its own traceback
                    future.set_exception(ModelLoadFailed(error.name, error.why) if isinstance(error, ModelLoadFailed) else error)


def _resolve(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
