"""Plan the models again when a GPU is lost, and bring them back when it returns."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from roost.worker.control.catalogue.reconciler import Reconciler
from roost.worker.driver import EffectDriver
from roost.worker.gpu.health import GpuLoss
from roost.worker.gpu.monitor import GpuMonitor
from roost.worker.recipes.model_recipes import ModelRecipes


class GpuChanges:
    """Applies each new GpuLoss. `forget_failures` ends the backoffs that loads have earned before it."""

    def __init__(
        self,
        driver: EffectDriver,
        recipes: ModelRecipes,
        monitor: GpuMonitor | None,
        reconciler: Reconciler,
        forget_failures: Callable[[], None],
    ) -> None:
        self._driver = driver
        self._recipes = recipes
        self._monitor = monitor
        self._reconciler = reconciler
        self._forget_failures = forget_failures
        self._changed = asyncio.Event()

    async def run(self, find_refusals: Callable[[], Awaitable[None]]) -> None:
        """Call `find_refusals` after each change, so that the coordinator knows which models the worker cannot serve."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            await find_refusals()

    def apply(self, loss: GpuLoss) -> None:
        """Give the lost GPUs no new models. Those that already run there stay, since their processes often keep working."""
        if self._monitor is not None and not loss.is_total:
            self._monitor.set_lost(loss.cards)  # first, or a model that leaves the CPU would find no memory on the GPUs
        self._recipes.set_machine(replace(self._recipes.machine, lost_gpus=len(loss.cards), has_lost_all_gpus=loss.is_total))
        if self._monitor is not None and loss.is_total:
            self._monitor.set_lost(loss.cards)  # last, or a waiting load would be rejected for its GPU plan
        self._forget_failures()
        self._driver.catalogue_changed()
        self._changed.set()
        if not loss.is_total:
            self._return_to_gpus()

    def _return_to_gpus(self) -> None:
        """Restart the models that are on the CPU for lack of a GPU, if they are pinned or evict nothing. The others wait for a request."""
        cache = self._driver.core.cache
        free = cache.budget.free_beside(cache.resident, cache.budget.share.now_bytes)
        for residency in sorted(cache.resident, key=lambda each: (each.is_pinned, each.last_use), reverse=True):
            running = self._recipes.running.get(residency.replica)
            if running is None or not running.lacks_gpu:
                continue
            wanted = self._recipes[residency.replica].holding
            free.give(residency.holding)
            if residency.is_pinned or free.has_space_for(wanted):
                free.claim(wanted)
                self._reconciler.restart(residency.model)
            else:
                free.give(residency.holding, -1)
