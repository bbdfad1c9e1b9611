"""Load and unload models as the worker's state machine (`WorkerCore`) directs, with one asyncio task for each model's lifetime."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.model_spec import engine_kind
from roost.cluster.replica import Replica, log_fields
from roost.infra.telemetry.logs import get_logger
from roost.worker.conversations.store import MAX_UNLOAD_SAVE_S
from roost.worker.core.cache.residency import Close, Park, Residency, Stage, StartLoad
from roost.worker.core.effects import Effect
from roost.worker.core.jobs import Job
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.interface import Adoptable, Engine, LoadedModel, MayUseSpare, Sleepable, UnloadFailed
from roost.worker.engines.logs import ModelLogs
from roost.worker.hosting.device_checks import DeviceChecks, ObservedDevice
from roost.worker.hosting.gpu_loads import GpuLoads, WrongMemoryEstimate
from roost.worker.hosting.gpu_turns import GpuTurns
from roost.worker.hosting.model_history import ModelHistory
from roost.worker.hosting.model_loader import ModelLoader, cache_tokens_of
from roost.worker.hosting.model_sleep import ModelSleep, SleepHost
from roost.worker.hosting.model_stops import ModelStops
from roost.worker.hosting.model_watch import ModelWatch
from roost.worker.hosting.ram_sharing import RamSharing
from roost.worker.hosting.server_corrections import ServerCorrections
from roost.worker.hosting.server_loads import ServerLoads
from roost.worker.hosting.sleep_disk import SleepDisk
from roost.worker.hosting.start_timeouts import StartTimeouts
from roost.worker.hosting.weights_guard import WeightsGuard
from roost.worker.metrics import WorkerMetrics
from roost.worker.recipes.entry_changes import EntryChanges
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.tasks import task_scope, until

CLOSE_TIMEOUT_S = MAX_UNLOAD_SAVE_S + 10.0  # killing a child process takes milliseconds. An external engine has its own limits
UNLOAD_RETRY_S = 10.0

log = get_logger()


@dataclass(frozen=True, slots=True)
class LoadReports:
    """Where the results of loads go. `on_timed` gets each model whose load time has just been measured."""

    history: ModelHistory
    metrics: WorkerMetrics
    logs: ModelLogs
    on_timed: Callable[[ModelSpec], None]


@dataclass(slots=True)
class _HostedModel:
    """A loaded model, and the signals that control the asyncio task that owns the model."""

    recipe: ModelRecipe
    end: asyncio.Event = field(default_factory=asyncio.Event)  # set to unload the model
    closing: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())  # the unload error, or ""
    model: LoadedModel | None = None
    sleep: ModelSleep | None = None  # None if its server cannot sleep

    @property
    def spec(self) -> ModelSpec:
        return self.recipe.spec

    def request_close(self) -> None:
        self.end.set()
        if self.sleep is not None:
            self.sleep.interrupt.set()


def _log_cache(residency: Residency, recipe: ModelRecipe) -> None:
    """Log a load whose KV cache has been made smaller for others."""
    if residency.is_frugal and residency.load_cause is not None:
        cache_tokens = cache_tokens_of(recipe.spec)
        log.info("spare_memory_returned", **log_fields(residency.replica), why=residency.load_cause.detail, cache_tokens=cache_tokens)


class ModelHost:
    """Loads and unloads models when the worker's state machine requests it, and reports each result back. `gpus` is None without one."""

    def __init__(  # noqa: PLR0913
        self,
        driver: EffectDriver,
        engines: Mapping[str, Engine],
        recipes: ModelRecipes,
        changes: EntryChanges,
        gpus: GpuLoads | None,
        reports: LoadReports,
        *,
        devices: DeviceChecks,
        weights: WeightsGuard,
        disk: SleepDisk,
        clock: Callable[[], float],
        load_timeout_s: float,
        sharing: RamSharing | None = None,
    ) -> None:
        self.logs = reports.logs
        self.history = reports.history
        self.gpus = gpus
        self.devices = devices
        self.weights = weights
        self._recipes = recipes
        self._changes = changes
        self._on_timed = reports.on_timed
        self._turns = GpuTurns(driver.core.expected, clock, shares_ram=recipes.machine.has_unified_memory and gpus is None)
        self._driver = driver
        self._core = driver.core
        self._metrics = reports.metrics
        self.corrections = ServerCorrections(recipes, reports.logs, driver.core.cache, driver.catalogue_changed)
        self.server_loads = ServerLoads(driver.core, self.corrections, clock)
        self.stops = ModelStops(driver, recipes, weights, clock)
        self.timeouts = StartTimeouts(driver.core, self._turns, reports.logs, clock, load_timeout_s)
        self.loader = ModelLoader(
            driver.core,
            engines,
            recipes,
            gpus,
            turns=self._turns,
            timeouts=self.timeouts,
            corrections=self.corrections,
            devices=devices,
            weights=weights,
            sharing=sharing,
            logs=reports.logs,
            metrics=reports.metrics,
            clock=clock,
        )
        self._watch = ModelWatch(driver, self.server_loads, clock)
        self._clock = clock
        self._sleep_host = None if gpus is None else SleepHost(driver, gpus, self._turns, disk, self.history, self._metrics, clock)
        self._hosted: dict[int, _HostedModel] = {}
        self._fallen_back: set[Replica] = set()  # the models whose latest load was on the CPU, because the GPUs were lost
        self._tasks: asyncio.TaskGroup | None = None
        driver.add_observer(self._handle_effect, StartLoad, Close, Park)
        recipes.watch_recipes(self._recipe_changed)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Allow model loads inside the block, and close all models on exit."""
        async with task_scope() as tasks:
            self._tasks = tasks
            try:
                yield
            finally:
                self._tasks = None
                for hosted in self._hosted.values():
                    hosted.request_close()

    def forget_failures(self) -> None:
        """Let servers try the steps of a sleep again that were overdue."""
        if self._sleep_host is not None:
            self._sleep_host.barred.clear()

    @property
    def is_changing(self) -> bool:
        """Whether a model is loading or has a GPU to itself. Each such step has its own timeout."""
        return self.timeouts.is_busy or self._turns.is_busy

    def model(self, job: Job) -> LoadedModel:
        """Return the loaded model of a running request. Raises EngineFailed if the model has just crashed."""
        hosted = self._hosted.get(job.lease.residency.key)
        if hosted is None or hosted.model is None:
            raise EngineFailed(job.model, "the model was lost", is_model_lost=True)
        return hosted.model

    def loaded_spec(self, job: Job) -> ModelSpec:
        """Return the settings with which a running request's model was loaded. The catalogue may have newer ones."""
        hosted = self._hosted.get(job.lease.residency.key)
        return self._core.catalogue.get(job.model) if hosted is None else hosted.spec

    def model_of(self, residency: Residency) -> LoadedModel | None:
        """Return the loaded model of a cache entry, or None if it is not loaded."""
        hosted = self._hosted.get(residency.key)
        return None if hosted is None else hosted.model

    def device_of(self, name: str) -> ObservedDevice | None:
        """Return where a model's first replica was observed to run, or None if it is not loaded."""
        residency = next(iter(self._core.cache.replicas(name)), None)
        hosted = None if residency is None else self._hosted.get(residency.key)
        if residency is None or hosted is None or hosted.model is None:
            return None
        return self.devices.observe(residency, hosted.recipe, hosted.model)

    def fingerprint(self, job: Job) -> str:
        """Return the string that identifies the engine, weights and settings of the request's model, or "" until the model is loaded."""
        hosted = self._hosted.get(job.lease.residency.key)
        return "" if hosted is None or hosted.model is None else hosted.model.fingerprint

    def fingerprints(self) -> dict[str, str]:
        """Return each loaded model's fingerprint (the string that identifies its engine, weights and settings), by model name."""
        return {hosted.spec.name: hosted.model.fingerprint for hosted in self._hosted.values() if hosted.model is not None}

    async def wait_closed(self, *closing: Residency) -> None:
        """Wait until the memory of closing replicas is free. Raises EngineFailed if a server does not unload its model."""
        for residency, result in [(each, self._hosted[each.key].closing) for each in closing]:
            if why := await asyncio.shield(result):
                raise EngineFailed(residency.model, f"it was not unloaded: {why}")

    def _recipe_changed(self, replica: Replica) -> None:
        self._reserve(replica)
        self._driver.catalogue_changed()

    def _reserve(self, replica: Replica) -> None:
        """Reserve the memory of a model's recipe, which may evict other models. An outdated server keeps what it has."""
        is_for_next = not self._recipes.describes_running(replica)
        self._core.lifecycle.resize(replica, self._recipes[replica].holding, self._clock(), is_for_next=is_for_next)

    def set_pools(self, pools: tuple[MemoryPool, ...]) -> None:
        """Pass newly measured host RAM and GPU memory capacities to the recipes and the model cache."""
        if self.gpus is not None:
            self.gpus.set_pools(pools)  # first, so that a waiting load gets fewer layers instead of an error
        self._core.lifecycle.set_pools(pools, self._clock())
        self._driver.dispatch()

    # --- effects ----------------------------------------------------------------------------------

    def _handle_effect(self, effect: Effect) -> None:
        match effect:
            case StartLoad(residency):
                self._start(residency)
            case Close(residency):
                self._hosted[residency.key].request_close()
            case Park(residency) if (sleep := self._hosted[residency.key].sleep) is not None:
                sleep.interrupt.set()

    def _start(self, residency: Residency) -> None:
        if (sleeper := self._hosted.get(residency.key)) is not None and sleeper.sleep is not None:
            sleeper.sleep.interrupt.set()
            return
        if self._tasks is None:
            self._core.lifecycle.failed(residency, ModelLoadFailed(residency.model, "the worker is stopping"), self._clock())
            return
        hosted = self._hosted[residency.key] = _HostedModel(self._recipes.start(residency.replica, residency.option))
        _log_cache(residency, hosted.recipe)
        self._changes.load_began(hosted.recipe)
        self._tasks.create_task(self._run_model(residency, hosted), name=f"model {residency.replica}")

    async def _run_model(self, residency: Residency, hosted: _HostedModel) -> None:
        """Load the model, wait until the model is unloaded or crashes, then release its memory."""
        try:
            hosted.model = None if hosted.end.is_set() else await until(hosted.end, self.loader.load(residency, hosted.recipe))
        except WrongMemoryEstimate as needs:
            self._remove(residency, hosted)
            self._core.lifecycle.requeue(residency, needs.holding, self._clock(), is_retry=needs.is_retry)
            self._ended(residency)
            return
        except ModelLoadFailed as error:
            self._load_failed(residency, hosted, error)
            return
        if (model := hosted.model) is not None:
            is_timed = not (hosted.recipe.lacks_gpu or (isinstance(model, Adoptable) and model.was_resident))
            self._follow_device(residency.replica, lacks_gpu=hosted.recipe.lacks_gpu)
            if self._sleep_host is not None and residency.cards and isinstance(model, Sleepable) and model.can_sleep:
                hosted.sleep = ModelSleep(self._sleep_host, residency, hosted.recipe, model)
                await hosted.sleep.plan()
            self._recipes.started(residency.replica)
            self.stops.load_succeeded(residency)
            self._changes.load_succeeded(hosted.recipe)
            if residency.is_retry:  # it had its GPUs to itself
                self._reserve(residency.replica)
            self.history.loaded(residency, model.max_parallel)
            spare = model.spare_use if isinstance(model, MayUseSpare) else None
            self._core.lifecycle.loaded(residency, model.max_parallel, self._clock(), is_timed=is_timed, spare=spare)
            if is_timed:
                self._on_timed(hosted.spec)
            self._driver.dispatch()
            await self._hold_then_close(residency, hosted, model)
            if residency.has_paged_cache and self.gpus is not None and self.gpus.has_run_out_of_memory(residency):
                self.corrections.failed(residency)
        self._remove(residency, hosted)
        if residency.stage is Stage.LOADING:  # it failed to wake, so its requests wait for a new server
            self._requeue(residency)
        else:
            if model is not None or residency.is_evicted:
                self.history.unloaded(residency)
            self._core.lifecycle.closed(residency, self._clock())
        self._ended(residency)

    def _load_failed(self, residency: Residency, hosted: _HostedModel, error: ModelLoadFailed) -> None:
        self._metrics.load_ended(residency.model, is_ok=False, seconds=0.0)
        log.warning("model_load_failed", **log_fields(residency.replica), why=error.why)
        self.history.load_failed(residency, error.why)
        self._changes.load_failed(hosted.recipe.entry, error.why)
        self._remove(residency, hosted)
        self.stops.load_failed(residency, hosted.recipe)
        if self._recipes.restart_cause(residency.replica) is None:
            self._core.lifecycle.failed(residency, error, self._clock())
        else:  # its requests wait for the recipe that has replaced this one
            self._requeue(residency)
        self._ended(residency)

    def _follow_device(self, replica: Replica, *, lacks_gpu: bool) -> None:
        """Forget a model's speeds if it has fallen back to the CPU, or has returned from there."""
        if lacks_gpu != (replica in self._fallen_back):
            self._fallen_back ^= {replica}
            self._core.work.forget_speeds(replica)

    def _requeue(self, residency: Residency) -> None:
        self._core.lifecycle.requeue(residency, self._recipes[residency.replica].holding, self._clock(), is_retry=False)

    def _ended(self, residency: Residency) -> None:
        if self.gpus is not None:
            self.gpus.ended(residency)
        self._recipes.stopped(residency.replica)
        self._driver.dispatch()

    async def _hold_then_close(self, residency: Residency, hosted: _HostedModel, model: LoadedModel) -> None:
        """Wait until the model must be unloaded or has crashed, then close it. Return once its memory is free, or the worker stops."""
        while True:
            if (why := await until(hosted.end, self._wait_lost(residency, hosted, model))) is not None:
                self.stops.mark_lost(residency, why)
            if residency.awake is not None and await self._sleep_then_wake(hosted):
                continue
            while (failure := await self._close(residency, hosted, model)) is not None and self._tasks is not None:
                log.warning("model_unload_failed", **log_fields(residency.replica), why=str(failure))
                hosted.closing.set_result(str(failure))
                hosted.closing, hosted.end = asyncio.get_running_loop().create_future(), asyncio.Event()
                self._core.lifecycle.close_failed(residency, self._clock(), is_usable=failure.is_usable)
                self._driver.dispatch()
                if failure.is_usable:
                    asyncio.get_running_loop().call_later(UNLOAD_RETRY_S, self._allow_eviction, residency)
                    break
                await until(hosted.end, asyncio.sleep(UNLOAD_RETRY_S))
            else:
                return

    async def _wait_lost(self, residency: Residency, hosted: _HostedModel, model: LoadedModel) -> str:
        if hosted.sleep is None:
            return await self._watch.wait_lost(model, residency)
        async with task_scope() as tasks:
            preparing = tasks.create_task(hosted.sleep.stay_ready(), name=f"sleep of {residency.replica}")
            why = await self._watch.wait_lost(model, residency)
            preparing.cancel()
        return why

    async def _sleep_then_wake(self, hosted: _HostedModel) -> bool:
        if hosted.sleep is None or self._tasks is None:
            return False
        hosted.end = asyncio.Event()
        return await hosted.sleep.sleep_then_wake(hosted.end)

    async def _close(self, residency: Residency, hosted: _HostedModel, model: LoadedModel) -> UnloadFailed | None:
        spec = hosted.spec
        # A sleeper's stop frees little, so swaps and other such stops need not wait for it.
        is_asleep = hosted.sleep is not None and hosted.sleep.is_asleep
        turn = self._turns.share(residency) if is_asleep else self._turns.take(residency, spec)
        timeout_s = None if engine_kind(spec.engine).is_external else CLOSE_TIMEOUT_S
        try:
            async with turn, asyncio.timeout(timeout_s):
                close = partial(boundary.close, model, spec.name)
                await (close() if self.gpus is None else self.gpus.close(residency, close))
        except TimeoutError:
            log.warning("model_close_stuck", model=spec.name, timeout_s=CLOSE_TIMEOUT_S)
        except UnloadFailed as failure:
            return failure
        return None

    def _allow_eviction(self, residency: Residency) -> None:
        self._core.lifecycle.allow_eviction(residency, self._clock())
        self._driver.dispatch()

    def _remove(self, residency: Residency, hosted: _HostedModel) -> None:
        del self._hosted[residency.key]
        hosted.closing.set_result("")
