"""Decide for which GPUs the `llama-server` engine keeps a spare process.

1. Spares exist only while a GGUF model is on a GPU or waits for one, and no GPU is lost. An idle worker thus leaves the driver alone.
2. The first are for the GPUs that the waiting loads will probably get, so they start while the victims are saved and stopped.
3. While models swap, the next are for the GPUs of the likeliest next models, and then for those of the loaded ones, which may be evicted.
4. There is at most one for each GPU. They take only the RAM that the models and vLLM's spare leave, and go when a load needs it.
"""

import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from roost.cluster.model_spec import LLAMA_SERVER
from roost.worker.core.cache.residency import Close, Stage, StartLoad
from roost.worker.core.effects import Effect
from roost.worker.core.memory.spare_process import SpareProcessPolicy
from roost.worker.driver import EffectDriver
from roost.worker.engines.command.vllm.spares import Spares
from roost.worker.engines.process.gpu_spares import GpuSpares, GpuVariables
from roost.worker.hosting.model_host import ModelHost
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.tasks import wait_at_most

CHECK_S: Final = 1.0
MAX_GUESSES: Final = 8  # models whose GPUs are predicted


class GgufSpareKeeper:
    """Starts and drops the `spares` as loads come and go."""

    def __init__(self, driver: EffectDriver, recipes: ModelRecipes, host: ModelHost, spares: GpuSpares, vllm: Spares | None) -> None:
        self._cache = driver.core.cache
        self._recipes = recipes
        self._host = host
        self._spares = spares
        self._vllm = vllm
        self._policy = SpareProcessPolicy(driver.core.catalogue, self._cache)
        self._waiting: list[str] = []
        driver.add_observer(self._handle_effect, Close, StartLoad)
        driver.watch_waiting_loads(self._follow_waiting)
        recipes.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        if name in self._recipes and self._recipes[name].entry.engine == LLAMA_SERVER:
            self._policy.models.setdefault(name)
        else:
            self._policy.models.pop(name, None)

    def _handle_effect(self, effect: Effect) -> None:
        if type(effect) is Close:
            self._policy.record_unload(effect.residency.model, is_eviction=effect.is_eviction)
        self._spares.changed.set()

    def _follow_waiting(self) -> None:
        before, self._waiting = self._waiting, [each.model for each in islice(self._cache.waiting, MAX_GUESSES)]
        if before != self._waiting:
            self._spares.changed.set()

    async def run(self) -> None:
        """Keep doing so until cancelled."""
        is_active = False
        while True:
            await wait_at_most(CHECK_S if is_active else None, self._spares.changed.wait())
            self._spares.changed.clear()
            is_active = await self._update()

    async def _update(self) -> bool:
        """Start and drop spares. Return whether a GGUF model uses or awaits a GPU."""
        models = self._policy.models
        on_gpus = [each for each in self._cache.resident if each.model in models and each.cards]
        waiting = [each for each in self._cache.waiting if each.model in models and each.footprint and each.footprint.gpus]
        names = [each.model for each in (*on_gpus, *waiting)]
        if not names or any(map(self._host.devices.problem_of, names)):
            await self._spares.keep((), 0)
            return bool(names)
        guesses = list(self._likely_gpus())
        if self._policy.do_models_swap():
            guesses += [each.cards for each in on_gpus]
        wanted = [variables for cards in guesses if (variables := self._variables(names[0], cards))]
        claimed = [self._variables(each.model, each.cards) for each in on_gpus if each.stage is Stage.LOADING]
        await self._spares.keep(wanted, self._limit(), claimed)
        return True

    def _likely_gpus(self) -> Iterator[tuple[int, ...]]:
        for name in islice(self._policy.candidates(), MAX_GUESSES):
            yield self._cache.likely_gpus(self._recipes[name].holding, time.monotonic())

    def _variables(self, name: str, cards: tuple[int, ...]) -> GpuVariables:
        """Return the variables that select these GPUs, or () if there are none."""
        if self._host.gpus is None or not cards:
            return ()
        setup = self._host.gpus.on_cards(replace(self._recipes[name].spec, gpu_setup=None), cards).gpu_setup
        return () if setup is None else setup.environment

    def _limit(self) -> int:
        """Return how many spares may exist."""
        vllm_bytes = self._vllm.size_bytes if self._vllm is not None and self._vllm.idle is not None else 0
        count = len(self._cache.budget.pools) - 1  # the first pool is the host's
        while count and not self._policy.has_space(vllm_bytes + count * self._spares.size_bytes):
            count -= 1
        return count
