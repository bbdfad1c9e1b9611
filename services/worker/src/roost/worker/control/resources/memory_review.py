"""Have the core review the idle models' memory about once a second, with what other programs have done to the GPUs."""

import asyncio
from collections.abc import Callable
from typing import Final

from roost.cluster.replica import Replica
from roost.worker.core.memory.resizer import GpuPressure
from roost.worker.driver import EffectDriver
from roost.worker.gpu import monitor
from roost.worker.hosting.gpu_loads import GpuLoads
from roost.worker.hosting.server_corrections import ServerCorrections
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.options import can_leave_gpus

GROWTH_SAMPLES: Final = 4  # after a request, in which the memory that it has added to its server shows


class MemoryReview:
    """Calls `ModelResizer.review`, and keeps the recipes of unloaded encoders on the device that they would get. `gpus` may be None."""

    def __init__(
        self, driver: EffectDriver, recipes: ModelRecipes, gpus: GpuLoads | None, corrections: ServerCorrections, clock: Callable[[], float]
    ) -> None:
        self._corrections = corrections
        self._driver = driver
        self._core = driver.core
        self._recipes = recipes
        self._gpus = gpus
        self._clock = clock
        self._encoders: set[str] = set()
        self._placed_for: object = None
        recipes.watch_entries(self._entry_changed)

    async def run(self) -> None:
        """Keep doing so until cancelled."""
        while True:
            await asyncio.sleep(monitor.SAMPLE_S)
            self._place_encoders()
            self._corrections.review()
            self._core.resizer.review(self._clock(), self._pressure())
            self._core.tool_calls.review(self._clock())
            self._core.growth.review(self._clock())
            self._core.lifecycle.park_unlikely(self._clock())
            self._core.review_turns(self._clock())
            self._driver.dispatch()

    def _entry_changed(self, name: str) -> None:
        self._placed_for = None
        self._encoders.discard(name)
        if name not in self._recipes:
            self._core.sizer.forget(name)
        elif can_leave_gpus(self._recipes[name], self._recipes.machine):
            self._encoders.add(name)

    def _place_encoders(self) -> None:
        sizer, cache = self._core.sizer, self._core.cache
        state = sizer.encoders.last_on_gpus, self._recipes.machine, [each.key for each in cache.resident]
        if not self._encoders or state == self._placed_for:
            return
        self._placed_for = state
        for name in list(self._encoders):
            is_out = not cache.replicas_of(name)
            if is_out and (options := self._recipes.options_of(Replica(name))) is not None:
                self._recipes.set_on_cpu(name, is_on_cpu=sizer.least(Replica(name), options, self._clock()).is_on_cpu)

    def _pressure(self) -> dict[Replica, GpuPressure]:
        if self._gpus is None:
            return {}
        resident = list(self._core.cache.resident)
        for each in resident:
            if each.is_in_use or self._clock() - each.idle_since < GROWTH_SAMPLES * monitor.SAMPLE_S:
                self._gpus.expect_growth(each)
        found = {each.replica: self._gpus.pressure_on(each) for each in resident}
        return {replica: pressure for replica, pressure in found.items() if pressure is not None}
