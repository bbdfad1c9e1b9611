"""Put an evicted model to sleep (weights moved to host RAM) instead of stopping its server, and wake it when it is needed again."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial

from roost.cluster.errors import EngineFailed
from roost.cluster.replica import log_fields
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Cause, Residency
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.interface import LoadedModel, Sleepable
from roost.worker.hosting.gpu_loads import GpuLoads
from roost.worker.hosting.model_history import ModelHistory
from roost.worker.tasks import until

log = get_logger()


@dataclass(slots=True)
class SleepSignals:
    """The asyncio events that wake or unload a sleeping model, which is one whose weights were moved to host RAM."""

    stop: asyncio.Event  # set to unload the model; cancels a running sleep or wake call
    interrupt: asyncio.Event = field(default_factory=asyncio.Event)  # set to wake or unload the model


class ModelSleep:
    """Puts models to sleep (weights moved to host RAM) and wakes them, each call within `timeout_s`, and updates the model cache.

    Each call first waits for `turn(is_start=...)`, which keeps other models from changing the same GPUs.
    """

    def __init__(
        self,
        driver: EffectDriver,
        gpus: GpuLoads,
        *,
        clock: Callable[[], float],
        timeout_s: float,
        turn: Callable[..., AbstractAsyncContextManager[None]] = lambda **_: nullcontext(),
    ) -> None:
        self._turn = turn
        self._driver = driver
        self._gpus = gpus
        self._clock = clock
        self._timeout_s = timeout_s

    async def sleep_then_wake(self, residency: Residency, model: LoadedModel, signals: SleepSignals, history: ModelHistory) -> bool:
        """Put a model to sleep, and wake it when needed. Return True once it serves again, or False if its server must be stopped."""
        core, expected = self._driver.core, residency.asleep
        if expected is None or not isinstance(model, Sleepable):
            return False
        sleep, wake = partial(self._gpus.sleep, residency, model, expected), partial(self._wake, residency, model)
        kept = await until(signals.stop, self._attempt("model_sleep_failed", residency, sleep, is_start=False))
        if kept is None:
            return False
        history.unloaded(residency, is_asleep=True)
        log.info("model_asleep", **log_fields(residency.replica), size_bytes=kept.size_bytes)
        core.lifecycle.slept(residency, kept, self._clock())
        self._driver.dispatch()
        if (why := await until(signals.interrupt, boundary.wait_lost(model, residency.model))) is not None:
            log.warning("model_lost", **log_fields(residency.replica), why=why)
            core.lifecycle.lost(residency, self._clock(), Cause("crashed", why))
            self._driver.dispatch()
            return False
        if signals.stop.is_set():
            return False
        has_woken = await until(signals.stop, self._attempt("model_wake_failed", residency, wake, is_start=True))
        if not has_woken or signals.stop.is_set():
            return False
        log.info("model_woke", **log_fields(residency.replica), elapsed_s=round(self._clock() - residency.load_started_at, 3))
        history.loaded(residency, model.max_parallel, has_slept=True)
        core.lifecycle.loaded(residency, model.max_parallel, self._clock())
        self._driver.dispatch()
        return True

    async def _wake(self, residency: Residency, model: Sleepable) -> bool:
        await self._gpus.wake(residency, model)
        return True

    async def _attempt[T](self, event: str, residency: Residency, call: Callable[[], Awaitable[T]], *, is_start: bool) -> T | None:
        try:
            async with self._turn(is_start=is_start), asyncio.timeout(self._timeout_s):
                return await call()
        except TimeoutError:
            log.warning(
                event, **log_fields(residency.replica), why=f"its server did not respond within {self._timeout_s:g} s (--load-timeout)"
            )
        except EngineFailed as error:
            log.warning(event, **log_fields(residency.replica), why=error.why)
        return None
