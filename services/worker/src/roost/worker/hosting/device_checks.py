"""Check that each load gets the device of its recipe, plan it again if a GPU is lost, and remember what was observed."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.gpu_status import ON_CPU, ON_GPU, ON_UNKNOWN, lost_gpu_error
from roost.cluster.model_spec import engine_kind
from roost.cluster.replica import Replica
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.budget import MemoryBudget
from roost.worker.core.cache.residency import Residency
from roost.worker.engines import boundary
from roost.worker.engines.interface import LoadedModel, UnloadFailed
from roost.worker.engines.sizes import ReportsGpus, SizesExceedLimits
from roost.worker.gpu.health import GpuHealth
from roost.worker.hosting.gpu_loads import GpuLoads, WrongMemoryEstimate
from roost.worker.recipes.lost_gpus import may_fall_back, wants_gpu
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe

log = get_logger()


class ObservedDevice(NamedTuple):
    """Where a loaded model runs (ON_GPU, ON_CPU or ON_UNKNOWN), and its bytes on GPUs."""

    device: str
    gpu_bytes: int = 0


class DeviceChecks:
    """Wraps each load. `gpus` is None without a GPU that has memory of its own."""

    def __init__(self, health: GpuHealth, recipes: ModelRecipes, budget: MemoryBudget, gpus: GpuLoads | None) -> None:
        self._health = health
        self._recipes = recipes
        self._budget = budget
        self._gpus = gpus

    def problem_of(self, name: str) -> str:
        """Return the driver's message if the worker has lost a GPU that this model could use, or ""."""
        problem = self._health.status.problem if self._health.loss.problem else ""
        return problem if problem and name in self._recipes and wants_gpu(self._recipes[name].entry, self._recipes.machine) else ""

    def refusal(self, name: str) -> ModelLoadFailed | None:
        """Return the error for a model that cannot load while a GPU is lost, or None."""
        if not (problem := self.problem_of(name)):
            return None
        recipe = self._recipes[name]
        needs_gpu = recipe.lacks_gpu and not may_fall_back(recipe.entry)
        if needs_gpu or self._budget.too_large(name, recipe.holding) is not None:
            return lost_gpu_error(name, problem, None if needs_gpu else recipe.holding)
        return None

    def observe(self, residency: Residency, recipe: ModelRecipe, model: LoadedModel) -> ObservedDevice:
        """Return what is known of the device of a model that was loaded with `recipe`."""
        footprint = residency.footprint
        if isinstance(model, ReportsGpus):
            if not model.gpu_count:
                return ObservedDevice(ON_CPU)
            return ObservedDevice(ON_GPU, residency.size_bytes if footprint is None else sum(footprint.gpu_sizes))
        if self._gpus is not None and (measured_bytes := self._gpus.measured_bytes(residency)):
            held_bytes = max(measured_bytes, self._gpus.limit_bytes(residency))  # or the unfilled part would be shown as RAM
            return ObservedDevice(ON_GPU, min(held_bytes, residency.size_bytes))
        is_confined_to_cpu = recipe.spec.gpus == 0 or not engine_kind(recipe.spec.engine).is_external
        return ObservedDevice(ON_CPU if is_confined_to_cpu else ON_UNKNOWN)

    async def load(self, residency: Residency, recipe: ModelRecipe, load: Callable[[], Awaitable[LoadedModel]]) -> LoadedModel:
        """Load a model through `load`. Raises its errors, or WrongMemoryEstimate if a GPU of its recipe turns out to be lost."""
        name = residency.model
        if (refusal := self.refusal(name)) is not None:
            raise refusal
        is_for_gpu = self._is_for_gpu(residency, recipe)
        try:
            model = await load()
        except SizesExceedLimits:
            raise
        except ModelLoadFailed as error:
            if is_for_gpu and await self._has_lost_gpu(residency, has_failed=True):
                raise self._replanned(residency.replica) from error
            if recipe.lacks_gpu:
                raise ModelLoadFailed(name, f"its GPU is lost ({self.problem_of(name)}), and on the CPU: {error.why}") from error
            raise
        if recipe.lacks_gpu:
            log.warning("model_on_cpu", model=name, why=f"the GPU is lost ({self.problem_of(name)})")
        elif is_for_gpu and self.observe(residency, recipe, model).device != ON_GPU:
            await self._keep_unless_lost(residency, model)
        return model

    def _is_for_gpu(self, residency: Residency, recipe: ModelRecipe) -> bool:
        machine = self._recipes.machine
        if machine.gpus is not None:
            return bool(residency.footprint and residency.footprint.cards)
        return machine.has_unified_memory and not recipe.lacks_gpu and wants_gpu(recipe.entry, machine)

    async def _has_lost_gpu(self, residency: Residency, *, has_failed: bool = False) -> bool:
        cards = residency.footprint.cards if residency.footprint else (0,)
        await self._health.check(cards if has_failed else ())
        loss = self._health.loss
        return loss.is_total or not loss.cards.isdisjoint(cards)

    async def _keep_unless_lost(self, residency: Residency, model: LoadedModel) -> None:
        """Handle a server that shows no sign of its GPU. It may have fallen back to the CPU, or may load at its first request."""
        try:
            is_lost = await self._has_lost_gpu(residency)
        except BaseException:
            await self._close(residency, model)
            raise
        if is_lost:
            await self._close(residency, model)
            raise self._replanned(residency.replica)

    async def _close(self, residency: Residency, model: LoadedModel) -> None:
        close = partial(boundary.close, model, residency.model)
        with suppress(UnloadFailed):
            await (close() if self._gpus is None else self._gpus.close(residency, close))

    def _replanned(self, replica: Replica) -> Exception:
        """Drop the GPUs that a load was started with, and return the exception that ends it."""
        self._recipes.set_gpu_history(replica, replace(self._recipes[replica].facts.gpu, started=None))
        self._recipes.refresh(replica)
        return self.refusal(replica.model) or WrongMemoryEstimate(self._recipes[replica].holding, is_retry=False)
