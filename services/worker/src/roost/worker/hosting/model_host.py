"""Load and unload models as the worker's state machine (`WorkerCore`) directs, with one asyncio task for each model's lifetime."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial

from roost.cluster.catalogue import ModelSpec
from roost.cluster.errors import EngineFailed, ModelLoadFailed
from roost.cluster.memory.pools import MemoryPool
from roost.cluster.model_spec import COMMAND, LLAMA_SERVER, engine_kind
from roost.cluster.replica import Replica, further_replicas, log_fields
from roost.cluster.worker_state import CacheResult
from roost.infra.telemetry.logs import get_logger
from roost.worker.conversations.store import MAX_UNLOAD_SAVE_S
from roost.worker.core.cache.residency import Cause, Close, Residency, Stage, StartLoad
from roost.worker.core.effects import Effect
from roost.worker.core.jobs import Job
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.interface import Adoptable, Engine, LoadedModel, MayUseSpare, OwnsCache, Sleepable, UnloadFailed
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.sizes import ReportsSizes, SizesExceedLimits
from roost.worker.engines.upstream.watch import ServerWatch, Watched
from roost.worker.gpu.devices import WITHOUT_GPUS
from roost.worker.gpu.shares import on_unified_memory
from roost.worker.hosting.device_checks import DeviceChecks, ObservedDevice
from roost.worker.hosting.gpu_loads import GpuLoads, WrongMemoryEstimate
from roost.worker.hosting.gpu_turns import GpuTurns
from roost.worker.hosting.model_history import ModelHistory
from roost.worker.hosting.model_sleep import ModelSleep, SleepSignals
from roost.worker.hosting.ram_sharing import RamSharing
from roost.worker.hosting.server_corrections import ServerCorrections
from roost.worker.hosting.server_loads import ServerLoads
from roost.worker.hosting.weights_guard import WeightsGuard
from roost.worker.metrics import WorkerMetrics
from roost.worker.model_files.weights_reader import downloads_itself
from roost.worker.recipes.entry_changes import EntryChanges
from roost.worker.recipes.facts import Versions
from roost.worker.recipes.file_facts import have_changed, overwritten
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.recipes.reported import size_limits
from roost.worker.recipes.servers.findings import names_memory
from roost.worker.tasks import task_scope, until

CLOSE_TIMEOUT_S = MAX_UNLOAD_SAVE_S + 10.0  # killing a child process takes milliseconds. An external engine has its own limits
UNLOAD_RETRY_S = 10.0
FILE_CHECK_S = 0.5
SILENCE_CHECK_S = 0.25
HANG_CHECK_S = 5.0
OTHER_WEIGHTS = Cause("changed", "its name now stands for other weights")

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
    sleep: SleepSignals | None = None  # of its latest sleep

    @property
    def spec(self) -> ModelSpec:
        return self.recipe.spec

    def request_close(self) -> None:
        self.end.set()
        if self.sleep is not None:
            self.sleep.interrupt.set()


def _cache_tokens(spec: ModelSpec) -> int:
    return spec.total_context_tokens if spec.auto_size is None else spec.auto_size.cache_tokens


def _log_cache(residency: Residency, recipe: ModelRecipe) -> None:
    """Log a load whose KV cache has been made smaller for others."""
    if residency.is_frugal and residency.load_cause is not None:
        cache_tokens = _cache_tokens(recipe.spec)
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
        clock: Callable[[], float],
        load_timeout_s: float,
        sharing: RamSharing | None = None,
    ) -> None:
        self._sharing = sharing
        self.logs = reports.logs
        self.history = reports.history
        self.gpus = gpus
        self.devices = devices
        self.weights = weights
        self._recipes = recipes
        self._changes = changes
        self._on_timed = reports.on_timed
        self._shares_ram = recipes.machine.has_unified_memory and gpus is None
        self._turns = GpuTurns()
        self._driver = driver
        self._core = driver.core
        self._engines = engines
        self._metrics = reports.metrics
        self.corrections = ServerCorrections(recipes, reports.logs, driver.core.cache)
        self.server_loads = ServerLoads(driver.core, self.corrections, clock)
        self._clock = clock
        self._load_timeout_s = load_timeout_s
        self._hosted: dict[int, _HostedModel] = {}
        self._loading: dict[Residency, asyncio.Timeout] = {}
        self._idle_starts: dict[Replica, float] = {}  # for how many seconds each starting server has shown no sign of work
        self._strikes: Counter[str] = Counter()  # by model: its starts that were given up as hung, since the last punctual one
        self._fallen_back: set[Replica] = set()  # the models whose latest load was on the CPU, because the GPUs were lost
        self._disturbed: set[Replica] = set()  # those whose start is being repeated, because it shared its turn
        self._failed_files: dict[str, Versions] = {}  # by model: those of its last load, if that failed beside a serving replica
        self._tasks: asyncio.TaskGroup | None = None
        driver.add_observer(self._handle_effect, StartLoad, Close)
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

    @property
    def is_changing(self) -> bool:
        """Whether a model is loading or has a GPU to itself. Each such step has its own timeout."""
        return bool(self._loading) or self._turns.is_busy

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
        if self._core.lifecycle.lost(residency, self._clock(), Cause(reason, why)):
            log.warning("model_lost", **log_fields(residency.replica), why=why)
        self._driver.dispatch()

    async def wait_closed(self, *closing: Residency) -> None:
        """Wait until the memory of closing replicas is free. Raises EngineFailed if a server does not unload its model."""
        for residency, result in [(each, self._hosted[each.key].closing) for each in closing]:
            if why := await asyncio.shield(result):
                raise EngineFailed(residency.model, f"it was not unloaded: {why}")

    async def watch_files(self) -> None:
        """Keep stopping the models whose files are written to while they run requests. llama.cpp maps them, so that corrupts output."""
        while True:
            await asyncio.sleep(FILE_CHECK_S)
            await self._recipes.sample_files(*self._recipes.running)
            for residency in [each for each in self._core.cache.resident if each.running and each.replica in self._recipes.running]:
                if (path := overwritten(self._recipes.running[residency.replica].facts.versions)) is not None:
                    self._recipes.check_files(residency.replica)
                    self.mark_lost(residency, f"{path} was overwritten while in use; write a new file and rename it instead", "changed")

    def _recipe_changed(self, replica: Replica) -> None:
        self._reserve(replica)
        self._driver.catalogue_changed()

    def _reserve(self, replica: Replica) -> None:
        """Reserve the memory of a model's recipe, which may evict other models. An outdated server keeps what it has."""
        is_for_next = not self._recipes.describes_running(replica)
        self._core.lifecycle.resize(replica, self._recipes[replica].holding, self._clock(), is_for_next=is_for_next)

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

    def discount_download(self, replica: Replica, seconds: float) -> None:
        """Take time that a starting server spent on other work, such as a download, out of its load time and timeout."""
        for residency, timeout in self._loading.items():
            if residency.replica == replica and not timeout.expired():
                residency.load_started_at += seconds
                timeout.reschedule((timeout.when() or 0.0) + seconds)

    def set_idle_start(self, replica: Replica, seconds: float) -> None:
        """Record for how long a starting server has shown no sign of work."""
        self._idle_starts[replica] = seconds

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
            hosted.model = None if hosted.end.is_set() else await until(hosted.end, self._load(residency, hosted.recipe))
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
            can_sleep = isinstance(model, Sleepable) and model.can_sleep
            asleep = self.gpus.asleep_estimate(residency, hosted.recipe) if self.gpus is not None and can_sleep else None
            self._recipes.started(residency.replica)
            self._failed_files.pop(residency.model, None)
            self._changes.load_succeeded(hosted.recipe)
            if residency.is_retry:  # it had its GPUs to itself
                self._reserve(residency.replica)
            self.history.loaded(residency, model.max_parallel)
            spare = model.spare_use if isinstance(model, MayUseSpare) else None
            self._core.lifecycle.loaded(residency, model.max_parallel, self._clock(), is_timed=is_timed, asleep=asleep, spare=spare)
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
        if self._core.cache.has_serving_sibling(residency):
            self._failed_files[residency.model] = hosted.recipe.facts.versions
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

    @asynccontextmanager
    async def _turn(self, residency: Residency, spec: ModelSpec, *, is_start: bool = False) -> AsyncIterator[None]:
        """Wait until no other model is changing the memory of this model's GPUs. The time of a load or wake (`is_start`) begins then."""
        cards = residency.footprint.cards if residency.footprint else ()
        if self._shares_ram and spec.engine in (COMMAND, LLAMA_SERVER) and spec.gpus != 0:
            cards = (0,)
        overdue_s = self._core.expected.overdue_start_s(residency) if cards and is_start else None
        async with self._turns.take(residency, cards, overdue_s):
            if cards and is_start:
                residency.load_started_at = self._clock()
            yield

    def expected_spec(self, recipe: ModelRecipe, cards: tuple[int, ...]) -> ModelSpec:
        """Return the settings that a model's engine would get for a load on these GPUs, apart from its share of their memory."""
        return self._host_spec(recipe) if self.gpus is None else self.gpus.on_cards(recipe.spec, cards)

    def _host_spec(self, recipe: ModelRecipe) -> ModelSpec:
        if self._recipes.machine.hides_gpus or recipe.lacks_gpu:
            return replace(recipe.spec, gpu_setup=WITHOUT_GPUS)
        return on_unified_memory(recipe.spec, recipe.allowed_bytes) if self._shares_ram else recipe.spec

    async def _load(self, residency: Residency, recipe: ModelRecipe) -> LoadedModel:
        if self._sharing is not None and not self._sharing.confirm(residency):  # another worker has just taken the RAM
            wanted = residency.holding.on(()) if residency.is_retry else recipe.holding
            raise WrongMemoryEstimate(wanted, is_retry=residency.is_retry)
        async with self._turn(residency, recipe.spec, is_start=True):
            return await self._load_now(residency, recipe)

    async def _load_now(self, residency: Residency, recipe: ModelRecipe) -> LoadedModel:
        started, spec = self._clock(), self._host_spec(recipe)
        engine = self._engines.get(spec.engine)
        if engine is None:
            raise ModelLoadFailed(spec.name, f"this worker has no engine named {spec.engine}")
        first_line = self.corrections.lines_so_far(residency)
        watching = asyncio.create_task(self._end_if_hung(residency), name=f"start of {residency.replica}")
        try:
            async with asyncio.timeout(self._load_timeout_s) as self._loading[residency]:
                load = partial(self._load_within_limits, engine, residency, recipe)
                placed = partial(load, spec) if self.gpus is None else partial(self.gpus.load, residency, recipe, load)
                model = await self.devices.load(residency, recipe, placed)
        except SizesExceedLimits as error:
            self._recipes.set_size_report(recipe, error.report, has_loaded=False)
            log.info("load_replanned", model=spec.name, reported_bytes=[sum(each) for each in error.report])
            raise WrongMemoryEstimate(self._recipes[residency.replica].holding, is_retry=False) from error
        except ModelLoadFailed as error:
            if self.corrections.failed(residency, first_line):
                raise WrongMemoryEstimate(self._recipes[residency.replica].holding, is_retry=False) from error
            raise
        except TimeoutError:
            why, output = f"the load timed out after {self._load_timeout_s:g} s (--load-timeout)", self.logs.get(residency.replica)
            why = watching.result() if watching.done() else why
            raise ModelLoadFailed(spec.name, why if output is None else output.with_last_lines(why)) from None
        finally:
            watching.cancel()
            del self._loading[residency]
            self._idle_starts.pop(residency.replica, None)
        if not self._core.expected.remaining_start(residency, self._clock()).is_overdue:
            del self._strikes[residency.model]
        elapsed_s = self._clock() - started
        self._metrics.load_ended(residency.model, is_ok=True, seconds=elapsed_s)
        sizes = {"slots": spec.max_parallel, "cache_tokens": _cache_tokens(spec)} if residency.option is not None else {}
        log.info("model_loaded", **log_fields(residency.replica), elapsed_s=round(elapsed_s, 3), size_bytes=residency.size_bytes, **sizes)
        return model

    async def _end_if_hung(self, residency: Residency) -> str:
        """Wait until a load seems to hang and another one needs its memory. Then let it time out, and return why."""
        expected, waiting = self._core.expected, None
        while waiting is None or self._loading[residency].expired():
            await asyncio.sleep(HANG_CHECK_S)
            now, idle_s = self._clock(), self._idle_starts.get(residency.replica, 0.0)
            if expected.is_hung(residency, now, idle_s=idle_s, strikes=self._strikes[residency.model]):
                overdue = [each for each in self._loading if expected.remaining_start(each, now).is_overdue]
                waiting = self._core.cache.held_up_by(residency, overdue, now)
        self._strikes[residency.model] += 1
        self._loading[residency].reschedule(0.0)
        return (
            f"its start seemed to hang, and was ended after {now - residency.load_started_at:.0f} s because another model needs its memory"
        )

    async def _load_within_limits(self, engine: Engine, residency: Residency, recipe: ModelRecipe, spec: ModelSpec) -> LoadedModel:
        """Load a model, unless its engine reports sizes that the free memory cannot hold. Raises SizesExceedLimits then."""
        cards = residency.footprint.cards if residency.footprint else ()
        limits = () if residency.is_retry else size_limits(recipe, self._recipes.machine, self._core.cache.budget.unreserved(cards))
        entry = recipe.entry
        if downloads_itself(entry):  # a restart has had no preflight, and the server would take the hub's latest commit
            entry = self.weights.pinned(entry)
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
            output = self.logs.get(residency.replica)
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
            await self.weights.confirm(entry, residency.replica)
        except BaseException:
            with suppress(UnloadFailed):
                await boundary.close(model, entry.name)
            raise
        residency.load_started_at += self._clock() - began_at

    def stop_other_weights(self) -> None:
        """Stop the replicas whose name has come to stand for other weights, once their running requests have ended."""
        for residency in [each for each in self._core.cache.resident if self.weights.is_outdated(each.replica)]:
            if residency.stage is Stage.ASLEEP or (residency.stage is Stage.READY and not residency.is_in_use):
                self.mark_lost(residency, OTHER_WEIGHTS.detail, OTHER_WEIGHTS.reason)
            elif residency.stage is Stage.READY:
                self._core.lifecycle.restart_when_free(residency, self._clock(), OTHER_WEIGHTS)
                self._driver.dispatch()

    async def _hold_then_close(self, residency: Residency, hosted: _HostedModel, model: LoadedModel) -> None:
        """Wait until the model must be unloaded or has crashed, then close it. Return once its memory is free, or the worker stops."""
        while True:
            if (why := await until(hosted.end, self._watch(model, residency))) is not None:
                self.mark_lost(residency, why)
            if residency.awake is not None and await self._sleep_then_wake(residency, hosted, model):
                continue
            while (failure := await self._close(residency, hosted.spec, model)) is not None and self._tasks is not None:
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

    async def _watch(self, model: LoadedModel, residency: Residency) -> str:
        """Wait until a ready model is lost, and return why. Meanwhile, follow its server's load and silences."""
        async with task_scope() as tasks:
            following = []
            if isinstance(model, OwnsCache):
                following.append(tasks.create_task(self.server_loads.follow(model, residency), name=f"load of {residency.replica}"))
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

    async def _sleep_then_wake(self, residency: Residency, hosted: _HostedModel, model: LoadedModel) -> bool:
        if self.gpus is None or self._tasks is None:
            return False
        hosted.end = asyncio.Event()
        hosted.sleep = SleepSignals(hosted.end)
        turn = partial(self._turn, residency, hosted.spec)
        sleep = ModelSleep(self._driver, self.gpus, clock=self._clock, timeout_s=self._load_timeout_s, turn=turn)
        return await sleep.sleep_then_wake(residency, model, hosted.sleep, self.history)

    async def _close(self, residency: Residency, spec: ModelSpec, model: LoadedModel) -> UnloadFailed | None:
        try:
            async with self._turn(residency, spec), asyncio.timeout(None if engine_kind(spec.engine).is_external else CLOSE_TIMEOUT_S):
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
