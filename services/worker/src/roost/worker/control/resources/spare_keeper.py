"""Prepare and drop the spare vLLM process, as the core's `SpareProcessPolicy` says. It is prepared only while no model loads."""

import asyncio
import time
from itertools import islice
from typing import Final

from roost.cluster.replica import Replica
from roost.cluster.sizes import format_size
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Close, Stage, StartLoad
from roost.worker.core.effects import Effect
from roost.worker.driver import EffectDriver
from roost.worker.engines.command.launch import Launch
from roost.worker.engines.command.speedups import Speedup
from roost.worker.engines.command.starter import ServerStarter, is_own_vllm
from roost.worker.engines.command.vllm.spares import Spares
from roost.worker.hosting.model_host import ModelHost
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.tasks import wait_at_most

CHECK_S: Final = 1.0
MAX_GUESSES: Final = 8  # models to look at for one whose program can have a spare

log = get_logger()


class SpareKeeper:
    """Prepares and drops the idle spare, has its models priced with it, and starts LMCache ahead of the first load."""

    def __init__(self, driver: EffectDriver, recipes: ModelRecipes, host: ModelHost, starter: ServerStarter) -> None:
        self._driver = driver
        self._cache = driver.core.cache
        self._times = driver.core.times
        self._recipes = recipes
        self._host = host
        self._starter = starter
        self._policy = driver.core.spare_process
        self._has_warned = False
        self._changes = 0  # of the entries and of the models in memory, and lost spares
        self._seen: object = None
        self._wake = asyncio.Event()
        driver.add_observer(self._handle_effect, Close, StartLoad)
        driver.watch_waiting_loads(self._follow_waiting)
        recipes.watch_entries(self._entry_changed)

    def _entry_changed(self, name: str) -> None:
        if name in self._recipes and is_own_vllm(self._recipes[name].entry):
            self._policy.models.setdefault(name)
        elif name in self._policy.models:
            del self._policy.models[name]
        else:
            return
        self._changes += 1
        self._wake.set()

    def _handle_effect(self, effect: Effect) -> None:
        if not self._policy.models:
            return
        if type(effect) is Close:
            self._policy.record_unload(effect.residency.model, is_eviction=effect.is_eviction)
        self._changes += 1
        self._wake.set()

    def _follow_waiting(self) -> None:
        if self._policy.models and self._cache.has_waiting:
            self._wake.set()

    async def run(self) -> None:
        """Keep doing so until cancelled."""
        while True:
            await wait_at_most(CHECK_S if self._policy.models else None, self._wake.wait())
            self._wake.clear()
            if self._starter.cache is not None and self._policy.models and self._seen is None:
                model = next(iter(self._policy.models))
                self._starter.cache.server_for(model).start(self._launch_of(model))
                self._seen = ()
            if self._starter.spares is not None:
                await self._update(self._starter.spares)

    async def prepare(self, name: str) -> str:
        """Have a spare ready for a model's next load, whether or not models swap. Return "", or why that is impossible."""
        if (spares := self._starter.spares) is None or name not in self._policy.models:
            return "the worker starts it without a spare"
        self._policy.requested = name
        while not (why := spares.why_impossible(self._launch_of(name)) or self._why_no_space(spares)):
            if spares.idle is not None and spares.idle.is_ready and spares.idle.launch == self._launch_of(name):
                break
            await asyncio.sleep(CHECK_S)
        return why

    async def _update(self, spares: Spares) -> None:
        if spares.idle is not None and spares.idle.why_lost:
            await spares.drop()
            self._changes += 1
        loading = [each.model for each in self._cache.resident if each.stage is Stage.LOADING]
        waiting = [each.model for each in self._cache.waiting]
        no_space, idle = self._why_no_space(spares), spares.idle
        seen = (self._changes, loading, waiting[:1], self._policy.requested, no_space, idle, idle and idle.is_ready)
        if seen == self._seen:
            return
        self._seen, target = seen, self._target(spares)
        if idle is not None and any(self._would_take(name) and self._launch_of(name) == idle.launch for name in loading):
            return  # its memory is that load's now
        if no_space or not (target or self._policy.do_models_swap()):
            if target and not self._has_warned:
                log.info("vllm_spare_skipped", why=no_space)
                self._has_warned = True
            await spares.drop()
        elif target and not loading:
            await spares.prepare(self._launch_of(target))
        self._price(spares, loading)

    def _why_no_space(self, spares: Spares) -> str:
        if self._policy.has_space(spares.size_bytes):
            return ""
        return f"the models in memory leave less than {format_size(spares.size_bytes)} of the worker's RAM budget"

    def _target(self, spares: Spares) -> str:
        """Return the model that most probably starts next, or "" if no spare is needed."""
        starting = filter(self._would_take, self._policy.candidates())
        return next((name for name in islice(starting, MAX_GUESSES) if not spares.why_impossible(self._launch_of(name))), "")

    def _would_take(self, name: str) -> bool:
        """Return whether the model's next load would take a spare. One that sleeps only wakes."""
        held = self._cache.get(Replica(name))
        return (
            name in self._policy.models
            and not (held and held.awake)
            and Speedup.SPARE in self._starter.speedups_for(self._recipes[name].spec)
        )

    def _launch_of(self, name: str) -> Launch:
        recipe, held = self._recipes[name], self._cache.get(Replica(name))
        if held is not None and held.stage is Stage.LOADING:
            cards = held.footprint.cards if held.footprint else ()
        else:
            cards = self._cache.likely_gpus(recipe.holding, time.monotonic())
        return self._starter.spare_launch(self._host.loader.expected_spec(recipe, cards))

    def _price(self, spares: Spares, loading: list[str]) -> None:
        """Report the load time from a spare for the models that the idle one suits. A load keeps the price with which it began."""
        names = self._times.priced_with_spare.intersection(loading)
        if (idle := spares.idle) is not None and idle.is_ready:
            names |= {name for name in self._times.timed_with_spare if self._would_take(name) and self._launch_of(name) == idle.launch}
        if names != self._times.priced_with_spare:
            self._times.price_with_spare(names)
            self._driver.catalogue_changed()
