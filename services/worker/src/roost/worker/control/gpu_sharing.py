"""Share a worker's GPUs with other programs: unload idle models from a GPU that they fill, and bring models back when there is space."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from roost.cluster.errors import RoostError
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.driver import EffectDriver
from roost.worker.execution.runtime import Runtime
from roost.worker.gpu import monitor
from roost.worker.hosting.gpu_loads import GpuLoads
from roost.worker.plans.fit import fit_of
from roost.worker.plans.model_plans import ModelPlans

QUIET_LOADS: Final = 3  # a model returns once it has been idle, and the space free, for this many of its load times
GROWTH_SAMPLES: Final = 4  # after a request, in which the memory that it has added to its server shows
MIN_GAIN: Final = 0.1  # of its weights in RAM must move to GPUs


class GpuSharing:
    """Looks at the idle models after each measurement of the GPUs, and moves one at a time."""

    def __init__(self, driver: EffectDriver, runtime: Runtime, plans: ModelPlans, gpus: GpuLoads, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._core = driver.core
        self._runtime = runtime
        self._encoders = runtime.preparation.encoders
        self._plans = plans
        self._gpus = gpus
        self._clock = clock
        self._space_since: dict[Residency, float] = {}  # of the models that would gain from a restart

    async def run(self) -> None:
        """Keep doing so until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            moving: asyncio.Task[None] | None = None
            while True:
                await asyncio.sleep(monitor.SAMPLE_S)
                self._encoders.place_all()
                self._leave_filled_gpu()
                if (moving is None or moving.done()) and (name := self._next_to_return()):
                    moving = tasks.create_task(self._move(name), name=f"move {name}")

    def _leave_filled_gpu(self) -> None:
        cache, now = self._core.cache, self._clock()
        for each in cache.resident:
            if each.is_in_use or now - each.idle_since < GROWTH_SAMPLES * monitor.SAMPLE_S:
                self._gpus.expect_growth(each)
        if any(each.stage is Stage.CLOSING and not each.is_stuck for each in cache.resident):  # that may be enough
            return
        asleep = [each for each in cache.resident if each.stage is Stage.ASLEEP and cache.find(each.name) is CacheResult.COLD_START]
        crowded = [each for each in (*cache.idle(), *asleep) if self._gpus.is_crowded_out(each)]
        if crowded:
            name = min(crowded, key=lambda each: each.last_use).name
            with suppress(RoostError):  # a request has just come for one of its adapters
                self._core.commands.unload(name, self._clock(), Cause("low_memory", "another program has filled its GPU"))
            self._driver.dispatch()

    def _next_to_return(self) -> str:
        now, since = self._clock(), self._space_since
        ready = [each for each in self._core.cache.resident if each.stage is Stage.READY]
        self._space_since = {each: since.get(each, now) for each in ready if self._would_gain(each)}
        for each, space_since in self._space_since.items():
            quiet_s = now - max(space_since, each.idle_since)
            if not each.is_in_use and quiet_s >= QUIET_LOADS * self._core.expected.load_s(each.name):
                return each.name
        return ""

    def _would_gain(self, residency: Residency) -> bool:
        """Return whether a restart would move a good part of a model's weights from RAM to GPUs, without an eviction."""
        name, cache, plan = residency.name, self._core.cache, self._plans[residency.name]
        if plan.facts.file is None or name in self._core.catalogue.retired or not self._plans.describes_running(name):
            return False
        if plan.facts.is_on_cpu:
            if self._encoders.is_displaced(name):
                return False
        elif plan.spec.footprint is None:
            return False
        fit = fit_of(plan)
        if fit.gpu_layers == fit.layers and not fit.host_expert_bytes:
            return False
        better = self._plans.gpu_plan(name, plan.facts.shape)
        after = fit_of(better)
        is_complete = after.gpu_layers == after.layers and not after.host_expert_bytes
        gains = is_complete or (after.gpu_layers > 0 and after.devices[-1].weights < (1 - MIN_GAIN) * fit.devices[-1].weights)
        others = [each for each in cache.resident if each is not residency]
        return gains and cache.budget.fits_beside(better.holding, others, cache.waiting) and self._plans.has_files(name)

    async def _move(self, name: str) -> None:
        if name not in self._plans.running or name in self._core.catalogue.retired:
            return
        self._plans.set_on_cpu(name, is_on_cpu=False)
        with suppress(RoostError):  # the host has recorded a failed load
            await self._runtime.reload(name, Cause("restarted", "to use GPU memory that has become free"))
