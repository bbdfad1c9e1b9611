"""Stop loaded models for reasons that the worker's state machine cannot see: crashes, changed files and memory overruns."""

import asyncio
from collections.abc import Callable

from roost.cluster.replica import Replica, further_replicas, log_fields
from roost.cluster.worker_state import CacheResult
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.driver import EffectDriver
from roost.worker.hosting.weights_guard import WeightsGuard
from roost.worker.recipes.facts import Versions
from roost.worker.recipes.file_facts import have_changed, overwritten
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe

FILE_CHECK_S = 0.5
OTHER_WEIGHTS = Cause("changed", "its name now stands for other weights")

log = get_logger()


class ModelStops:
    """Stops or restarts running replicas, and says when a restart must wait."""

    def __init__(self, driver: EffectDriver, recipes: ModelRecipes, weights: WeightsGuard, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._core = driver.core
        self._recipes = recipes
        self._weights = weights
        self._clock = clock
        self._failed_files: dict[str, Versions] = {}  # by model: those of its last load, if that failed beside a serving replica

    def load_failed(self, residency: Residency, recipe: ModelRecipe) -> None:
        """Remember the files of a failed load, so that a serving sibling is not restarted with them."""
        if self._core.cache.has_serving_sibling(residency):
            self._failed_files[residency.model] = recipe.facts.versions

    def load_succeeded(self, residency: Residency) -> None:
        """Forget the files of the model's last failed load."""
        self._failed_files.pop(residency.model, None)

    def awaits_turn(self, replica: Replica) -> bool:
        """Return whether a replica is serving, and should go on until a sibling has started."""
        residency = self._core.cache.get(replica)
        return residency is not None and residency.is_serving and self._core.awaited_sibling(residency, self._clock()) is not None

    def has_unloadable_files(self, replica: Replica) -> bool:
        """Return whether a running replica's files were replaced by ones that a sibling has failed to load. A reload forgets that."""
        failed, running = self._failed_files.get(replica.model), self._recipes.running.get(replica)
        if failed is None or running is None or further_replicas(replica.model) not in self._core.failures.snapshot:
            return False
        return have_changed(running.facts.versions) and not have_changed(failed)

    def mark_lost(self, residency: Residency, why: str, reason: str = "crashed") -> None:
        """Mark a loaded model as unusable, for example after its server crashed, so that the model is unloaded. Idempotent."""
        is_outdated_sleeper = residency.stage is Stage.ASLEEP and reason != "crashed"  # no request suffers
        if self._core.lifecycle.lost(residency, self._clock(), Cause(reason, why)) and not is_outdated_sleeper:
            log.warning("model_lost", **log_fields(residency.replica), why=why)
        self._driver.dispatch()

    async def watch_files(self) -> None:
        """Keep stopping the models whose files are written to while they run requests. llama.cpp maps them, so that corrupts output."""
        while True:
            await asyncio.sleep(FILE_CHECK_S)
            await self._recipes.sample_files(*self._recipes.running)
            for residency in [each for each in self._core.cache.resident if each.running and each.replica in self._recipes.running]:
                if (path := overwritten(self._recipes.running[residency.replica].facts.versions)) is not None:
                    self._recipes.check_files(residency.replica)
                    self.mark_lost(residency, f"{path} was overwritten while in use; write a new file and rename it instead", "changed")

    def shed_memory(self, replica: Replica) -> None:
        """Stop a model's server once its running requests have ended. Its queued requests wait for a new server."""
        residency = self._core.cache.get(replica)
        if residency is None or residency.stage is not Stage.READY or residency.is_fixed:
            return
        if self.awaits_turn(replica):  # its next measurement asks again
            return
        if residency.is_in_use or self._core.cache.find(replica) is not CacheResult.HIT:
            self._core.lifecycle.restart_when_free(residency, self._clock(), Cause("restarted", "it was far above the memory budget"))
        else:
            self._core.commands.unload(replica, self._clock(), Cause("low_memory"))
        self._driver.dispatch()

    def stop_other_weights(self) -> None:
        """Stop the replicas whose name has come to stand for other weights, once their running requests have ended."""
        for residency in [each for each in self._core.cache.resident if self._weights.is_outdated(each.replica)]:
            if residency.stage is Stage.ASLEEP or (residency.stage is Stage.READY and not residency.is_in_use):
                self.mark_lost(residency, OTHER_WEIGHTS.detail, OTHER_WEIGHTS.reason)
            elif residency.stage is Stage.READY:
                self._core.lifecycle.restart_when_free(residency, self._clock(), OTHER_WEIGHTS)
                self._driver.dispatch()
