"""Follow a ready model's server: its load, its silences and its end."""

import asyncio
from collections.abc import Callable

from roost.worker.core.cache.residency import Residency
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.interface import LoadedModel, OwnsCache
from roost.worker.engines.upstream.watch import ServerWatch, Watched
from roost.worker.hosting.server_loads import ServerLoads
from roost.worker.tasks import task_scope

SILENCE_CHECK_S = 0.25


class ModelWatch:
    """Passes what is observed of ready servers on to the worker's state machine."""

    def __init__(self, driver: EffectDriver, server_loads: ServerLoads, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._core = driver.core
        self._server_loads = server_loads
        self._clock = clock

    async def wait_lost(self, model: LoadedModel, residency: Residency) -> str:
        """Wait until a ready model is lost, and return why. Meanwhile, follow its server's load and silences."""
        async with task_scope() as tasks:
            following = []
            if isinstance(model, OwnsCache):
                following.append(tasks.create_task(self._server_loads.follow(model, residency), name=f"load of {residency.replica}"))
            if isinstance(model, Watched):
                following.append(tasks.create_task(self._follow_silence(model.watch, residency), name=f"health of {residency.replica}"))
            why = await boundary.wait_lost(model, residency.model)
            for task in following:
                task.cancel()
        return why

    async def _follow_silence(self, watch: ServerWatch, residency: Residency) -> None:
        """Until cancelled, keep a replica out of service whenever its server is silent and a sibling serves."""
        while True:
            self._core.lifecycle.set_silent(residency, self._clock(), is_silent=watch.is_silent)
            watch.has_standby = residency.silent_since > 0
            self._driver.dispatch()
            await (asyncio.sleep(SILENCE_CHECK_S) if watch.is_silent else watch.wait_silent())
