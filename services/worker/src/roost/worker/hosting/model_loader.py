"""Make one attempt to load a model: wait for its turn, start its engine, check its weights, and learn from a failure."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import ModelLoadFailed
from roost.cluster.replica import Replica, log_fields
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Residency
from roost.worker.core.worker_core import WorkerCore
from roost.worker.engines import boundary
from roost.worker.engines.interface import Engine, LoadedModel, UnloadFailed
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.sizes import ReportsSizes, SizesExceedLimits
from roost.worker.gpu.devices import WITHOUT_GPUS
from roost.worker.gpu.shares import on_unified_memory
from roost.worker.hosting.device_checks import DeviceChecks
from roost.worker.hosting.gpu_loads import GpuLoads, WrongMemoryEstimate
from roost.worker.hosting.gpu_turns import GpuTurns
from roost.worker.hosting.ram_sharing import RamSharing
from roost.worker.hosting.server_corrections import ServerCorrections
from roost.worker.hosting.start_timeouts import StartTimeouts
from roost.worker.hosting.weights_guard import WeightsGuard
from roost.worker.metrics import WorkerMetrics
from roost.worker.model_files.weights_reader import downloads_itself
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.recipes.reported import size_limits
from roost.worker.recipes.servers.findings import names_memory

log = get_logger()


def cache_tokens_of(spec: ModelSpec) -> int:
    """Return the size of the KV cache with which a model is started."""
    return spec.total_context_tokens if spec.auto_size is None else spec.auto_size.cache_tokens


class ModelLoader:
    """Turns a recipe into a loaded model. `gpus` is None without a GPU, and `sharing` unless other workers share the RAM."""

    def __init__(  # noqa: PLR0913
        self,
        core: WorkerCore,
        engines: Mapping[str, Engine],
        recipes: ModelRecipes,
        gpus: GpuLoads | None,
        *,
        turns: GpuTurns,
        timeouts: StartTimeouts,
        corrections: ServerCorrections,
        devices: DeviceChecks,
        weights: WeightsGuard,
        sharing: RamSharing | None,
        logs: ModelLogs,
        metrics: WorkerMetrics,
        clock: Callable[[], float],
    ) -> None:
        self._core = core
        self._engines = engines
        self._recipes = recipes
        self._gpus = gpus
        self._turns = turns
        self._timeouts = timeouts
        self._corrections = corrections
        self._devices = devices
        self._weights = weights
        self._sharing = sharing
        self._logs = logs
        self._metrics = metrics
        self._clock = clock
        self._disturbed: set[Replica] = set()  # the replicas whose start is being repeated, because it shared its turn

    def expected_spec(self, recipe: ModelRecipe, cards: tuple[int, ...]) -> ModelSpec:
        """Return the settings that a model's engine would get for a load on these GPUs, apart from its share of their memory."""
        return self._host_spec(recipe) if self._gpus is None else self._gpus.on_cards(recipe.spec, cards)

    def _host_spec(self, recipe: ModelRecipe) -> ModelSpec:
        if self._recipes.machine.hides_gpus or recipe.lacks_gpu:
            return replace(recipe.spec, gpu_setup=WITHOUT_GPUS)
        return on_unified_memory(recipe.spec, recipe.allowed_bytes) if self._turns.shares_ram else recipe.spec

    async def load(self, residency: Residency, recipe: ModelRecipe) -> LoadedModel:
        """Load a model in its GPUs' turn. Raises ModelLoadFailed, or WrongMemoryEstimate if the load must be queued again."""
        if self._sharing is not None and not self._sharing.confirm(residency):  # another worker has just taken the RAM
            wanted = residency.holding.on(()) if residency.is_retry else recipe.holding
            raise WrongMemoryEstimate(wanted, is_retry=residency.is_retry)
        async with self._turns.take(residency, recipe.spec, is_start=True):
            # Memory that another program takes during a neighbour's start is seen only when that start ends.
            if not residency.is_retry and self._core.cache.budget.is_overbooked(residency.cards):
                raise WrongMemoryEstimate(self._recipes[residency.replica].holding, is_retry=False)
            return await self._load_now(residency, recipe)

    async def _load_now(self, residency: Residency, recipe: ModelRecipe) -> LoadedModel:
        started, spec = self._clock(), self._host_spec(recipe)
        engine = self._engines.get(spec.engine)
        if engine is None:
            raise ModelLoadFailed(spec.name, f"this worker has no engine named {spec.engine}")
        async with self._timeouts.limit(residency):
            model = await self._load_or_correct(engine, residency, recipe, spec)
        elapsed_s = self._clock() - started
        self._metrics.load_ended(residency.model, is_ok=True, seconds=elapsed_s)
        sizes = {"slots": spec.max_parallel, "cache_tokens": cache_tokens_of(spec)} if residency.option is not None else {}
        log.info("model_loaded", **log_fields(residency.replica), elapsed_s=round(elapsed_s, 3), size_bytes=residency.size_bytes, **sizes)
        return model

    async def _load_or_correct(self, engine: Engine, residency: Residency, recipe: ModelRecipe, spec: ModelSpec) -> LoadedModel:
        """Load a model on its devices. Raises WrongMemoryEstimate if its failure has corrected its recipe."""
        first_line = self._corrections.lines_so_far(residency)
        load = partial(self._load_within_limits, engine, residency, recipe)
        placed = partial(load, spec) if self._gpus is None else partial(self._gpus.load, residency, recipe, load)
        try:
            return await self._devices.load(residency, recipe, placed)
        except SizesExceedLimits as error:
            self._recipes.set_size_report(recipe, error.report, has_loaded=False)
            log.info("load_replanned", model=spec.name, reported_bytes=[sum(each) for each in error.report])
            raise WrongMemoryEstimate(self._recipes[residency.replica].holding, is_retry=False) from error
        except ModelLoadFailed as error:
            if self._corrections.failed(residency, first_line):
                raise WrongMemoryEstimate(self._recipes[residency.replica].holding, is_retry=False) from error
            raise

    async def _load_within_limits(self, engine: Engine, residency: Residency, recipe: ModelRecipe, spec: ModelSpec) -> LoadedModel:
        """Load a model, unless its engine reports sizes that the free memory cannot hold. Raises SizesExceedLimits then."""
        cards = residency.footprint.cards if residency.footprint else ()
        limits = () if residency.is_retry else size_limits(recipe, self._recipes.machine, self._core.cache.budget.unreserved(cards))
        entry = recipe.entry
        if downloads_itself(entry):  # a restart has had no preflight, and the server would take the hub's latest commit
            entry = self._weights.pinned(entry)
            spec = replace(spec, hub_pin=entry.hub_pin)
        model = await self._start_server(engine, residency, replace(spec, size_limits=limits) if limits else spec)
        await self._confirm_weights(residency, entry, model)
        if isinstance(model, ReportsSizes):
            self._recipes.set_size_report(recipe, model.size_report, has_loaded=True)
        return model

    async def _start_server(self, engine: Engine, residency: Residency, spec: ModelSpec) -> LoadedModel:
        """Start a model's server. Raises WrongMemoryEstimate, with the same memory, if a change beside it may have made it fail."""
        is_repeat = residency.replica in self._disturbed
        self._disturbed.discard(residency.replica)
        try:
            return await boundary.load(engine, spec)
        except ModelLoadFailed as error:
            output = self._logs.get(residency.replica)
            lines = () if output is None else output.of_last_run()
            if is_repeat or not residency.has_shared_turn or not any(map(names_memory, (error.why, *lines))):
                raise
            self._disturbed.add(residency.replica)
            log.info("load_repeated", **log_fields(residency.replica), why="another server changed its GPU's memory during its start")
            raise WrongMemoryEstimate(residency.holding.on(()), is_retry=residency.is_retry) from error

    async def _confirm_weights(self, residency: Residency, entry: ModelSpec, model: LoadedModel) -> None:
        """Close a model that has just loaded and raise ModelLoadFailed, unless its name stands for these weights."""
        began_at = self._clock()
        try:
            await self._weights.confirm(entry, residency.replica)
        except BaseException:
            with suppress(UnloadFailed):
                await boundary.close(model, entry.name)
            raise
        residency.load_started_at += self._clock() - began_at
