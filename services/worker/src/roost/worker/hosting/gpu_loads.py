"""Start and stop models on a worker's GPUs: set each model's visible devices, measure its memory, and recover from out-of-memory errors."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from operator import gt, lt
from typing import Final

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.memory.pools import Footprint, Holding, MemoryPool
from roost.cluster.model_spec import GpuSetup, ModelSpec
from roost.cluster.replica import Replica, log_fields
from roost.cluster.sizes import format_size
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.sleep import residue_on
from roost.worker.core.memory.resizer import GpuPressure
from roost.worker.engines.command.command_line import counts_free_memory, reserves_gpu_memory, server_kind
from roost.worker.engines.interface import InProcess, LoadedModel, UnloadFailed
from roost.worker.engines.logs import ModelLogs
from roost.worker.engines.server_flags import has_flag, stated_fraction
from roost.worker.engines.sizes import SizesExceedLimits
from roost.worker.gpu.devices import setup_on
from roost.worker.gpu.monitor import GpuMonitor, ModelGpuUsage
from roost.worker.gpu.shares import VLLM_DEFAULT_FRACTION, with_share
from roost.worker.recipes.gpu_placement import NO_FILE_YET, after_measurement, after_out_of_memory, after_start
from roost.worker.recipes.layouts import GpuSpace
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.recipes.runnable import stated_limit, why_limit_too_small
from roost.worker.recipes.servers.findings import lacks_cache, names_memory
from roost.worker.recipes.servers.sizing import BUFFER_BYTES, ENCODER_BYTES

# With these, a server may take far less than the fraction of whole GPUs that it gets.
_OWN_CACHE_FLAGS: Final = ("--config", "--kv-cache-memory", "--kv-cache-memory-bytes", "--num-gpu-blocks-override")
START_MARGINS: Final = 2  # of a GPU, about what vLLM leaves free if it measures its cache
FULL_SHARE: Final = 0.1  # of its margin; a GPU with no more free memory is full

log = get_logger()


class WrongMemoryEstimate(Exception):
    """The memory reserved for a model load was wrong, so the load must be queued again. `holding` is the corrected amount.

    `is_retry` is true if an earlier attempt ran out of GPU memory.
    """

    def __init__(self, holding: Holding, *, is_retry: bool) -> None:
        super().__init__()
        self.holding = holding
        self.is_retry = is_retry


class GpuLoads:
    """Wraps model loads and unloads on a worker with GPUs, to assign GPUs, measure their memory and handle out-of-memory errors."""

    def __init__(self, monitor: GpuMonitor, recipes: ModelRecipes, space: GpuSpace, logs: ModelLogs) -> None:
        self._monitor = monitor
        self._recipes = recipes
        self._space = space
        self._logs = logs
        self._usages: dict[int, ModelGpuUsage] = {}  # by the key of the model's cache entry
        self._starts: dict[Replica, tuple[tuple[int, ...], int]] = {}  # each running start's GPUs, and their least free memory
        self._odd_starts: dict[
            str, list[int]
        ] = {}  # by model: the unused part of its limit on each GPU, if its last start seemed disturbed

    def set_pools(self, pools: tuple[MemoryPool, ...]) -> None:
        """Take in a new measurement of the memory available to models."""
        self._space = self._space.with_pools(pools)
        self._recipes.set_machine(replace(self._recipes.machine, gpus=self._space))

    async def load(self, residency: Residency, recipe: ModelRecipe, load: Callable[[ModelSpec], Awaitable[LoadedModel]]) -> LoadedModel:
        """Load a model onto the GPUs assigned to it. The callback `load` does the loading, and gets a `spec` limited to those GPUs.

        Raises ModelLoadFailed, or WrongMemoryEstimate if the memory reserved for the model must be corrected first.
        """
        spec, held = recipe.spec, residency.footprint or NO_FILE_YET
        cards, wanted = held.cards, spec.footprint or NO_FILE_YET
        if wanted.gpus != len(cards) or (
            any(map(gt, wanted.gpu_sizes, held.gpu_sizes, strict=False)) and not residency.is_retry
        ):  # a new recipe
            raise WrongMemoryEstimate(self._recipes[spec.as_replica].holding, is_retry=residency.is_retry)
        spec = self.on_cards(spec, cards, is_retry=residency.is_retry)
        if not cards:
            if spec.footprint not in (None, NO_FILE_YET):
                log.warning("model_on_cpu", model=spec.name, why="no GPU has enough free memory for one of its layers")
            self._set_started(spec)
            return await load(spec)
        capacities = self._monitor.capacities(cards)
        await self._monitor.sample()
        if not residency.is_retry and any(
            map(lt, self._monitor.capacities(cards), capacities, strict=False)
        ):  # another program has just taken memory
            self._recipes.refresh(spec.as_replica)
            raise WrongMemoryEstimate(self._recipes[spec.as_replica].holding, is_retry=False)
        free_bytes = min(self._monitor.free_bytes(cards)) - self._space.context_bytes
        setup = with_share(spec, spec.gpu_setup or GpuSetup(), free_bytes, is_whole=recipe.takes_whole_gpus)
        if not residency.is_retry and (holding := self._needed_at_start(spec, setup, held)) is not None:
            raise WrongMemoryEstimate(holding, is_retry=True)
        self._starts[spec.as_replica] = cards, free_bytes
        try:
            return await self._load_on(residency, replace(spec, gpu_setup=setup), cards, load)
        finally:
            del self._starts[spec.as_replica]

    async def retry_fraction(self, spec: ModelSpec) -> float:
        """Return the fraction for another attempt of a start. One of the free memory shrinks if neighbours have left meanwhile."""
        fraction = (spec.gpu_setup or GpuSetup()).fraction
        if spec.as_replica not in self._starts or not counts_free_memory(spec):
            return fraction
        cards, free_bytes = self._starts[spec.as_replica]
        await self._monitor.sample()
        return fraction * free_bytes / max(1, free_bytes, min(self._monitor.free_bytes(cards)) - self._space.context_bytes)

    def _needed_at_start(self, spec: ModelSpec, setup: GpuSetup, held: Footprint) -> Holding | None:
        """Return a larger reservation if vLLM would not start on unequal GPUs, or else None. Its fraction must be free on each."""
        totals = [self._monitor.reader.cards[gpu].total_bytes for gpu in held.cards]
        if spec.preset != "vllm" or len(set(totals)) == 1:
            return None
        fraction = VLLM_DEFAULT_FRACTION if setup.is_uncapped else setup.fraction
        outside_bytes = self._space.context_bytes + self._space.beside_fraction(len(totals))
        needed = [round(fraction * total) + outside_bytes for total in totals]
        free = zip(needed, self._monitor.free_bytes(held.cards), totals, strict=True)
        if not any(size_bytes > free_bytes for size_bytes, free_bytes, total in free if total > min(totals)):
            return None
        each_gpu = zip(held.gpu_sizes, needed, self._monitor.capacities(held.cards), strict=True)
        sizes = [max(held_bytes, min(needed_bytes, capacity_bytes)) for held_bytes, needed_bytes, capacity_bytes in each_gpu]
        footprint = Footprint.of(sorted(sizes, reverse=True), held.host_bytes)
        return Holding(sum(footprint.gpu_sizes) + held.host_bytes, footprint)

    def on_cards(self, spec: ModelSpec, cards: tuple[int, ...], *, is_retry: bool = False) -> ModelSpec:
        """Return `spec` limited to the GPUs with these indexes."""
        intended, reader = replace(spec.gpu_setup or GpuSetup(), is_retry=is_retry), self._monitor.reader
        setup = setup_on(cards, intended, reader.cards, reader.variable)
        if cards and spec.preset == "vllm" and not (spec.command or has_flag(spec.args, "--data-parallel-size", "-dp", "--config")):
            # One engine gives every GPU the cache of the one with the least memory, so a larger GPU never fills its fraction.
            smallest_bytes = min(reader.cards[gpu].total_bytes for gpu in cards)
            setup = replace(setup, fraction=min(1.0, setup.reserved_bytes / smallest_bytes))
        return replace(spec, gpu_setup=setup)

    async def _load_on(
        self, residency: Residency, spec: ModelSpec, cards: tuple[int, ...], load: Callable[[ModelSpec], Awaitable[LoadedModel]]
    ) -> LoadedModel:
        self._set_started(spec)
        file = self._recipes[spec.as_replica].facts.file
        first_line = output.count if (output := self._logs.get(spec.as_replica)) else 0
        usage = ModelGpuUsage(cards, (spec.footprint or NO_FILE_YET).gpu_sizes, partial(self._measured, spec))
        usage.idle_since = lambda: None if residency.is_in_use else residency.idle_since
        self._set_limit(usage, spec)
        residency.unavailable_bytes = self._unavailable_bytes(usage)
        model = None
        try:
            with self._monitor.loading(usage):
                model = await load(spec)
            if isinstance(model, InProcess):
                usage.pid, usage.has_served = model.pid, lambda: model.has_served
            self._usages[residency.key] = usage
            await self._monitor.sample()
            if usage.measured:  # another program may have come during its start
                residency.unavailable_bytes = max(residency.unavailable_bytes, self._unavailable_bytes(usage))
                residency.was_disturbed = self._was_disturbed(usage, spec)
        except BaseException as error:
            with self._monitor.unloading(usage), suppress(UnloadFailed):
                if model is not None:
                    await model.close()
                await self._monitor.wait_released(usage)
            await self._monitor.sample()
            if isinstance(error, SizesExceedLimits):
                self._recipes.set_gpu_history(spec.as_replica, replace(self._recipes[spec.as_replica].facts.gpu, started=None))
            elif spec.auto_size is not None and spec.auto_size.size_bytes:  # it falls back to whole GPUs
                raise
            elif isinstance(error, ModelLoadFailed) and self._is_out_of_memory(error.why, spec.as_replica, first_line):
                raise self._after_out_of_memory(residency, spec, cards, error) from error
            raise
        names = [self._monitor.reader.cards[gpu].name for gpu in cards]
        setup = spec.gpu_setup or GpuSetup()
        layers = setup.layers if file is None else min(setup.layers, file.header.get_int("block_count") + 1)  # with the output layer
        split = {"layers": layers, "expert_tensors_in_ram": len(setup.host_experts)} if setup.layers else {}
        log.info("model_on_gpus", **log_fields(spec.as_replica), gpus=names, **split)
        return model

    def _set_limit(self, usage: ModelGpuUsage, spec: ModelSpec) -> None:
        """Tell the monitor how much a server may take after its first response."""
        recipe, has_fraction = self._recipes[spec.as_replica], reserves_gpu_memory(spec)
        if not has_fraction and server_kind(spec) not in ("vllm", "sglang"):
            return
        limits, setup = dict(zip(usage.cards, usage.counted_bytes, strict=True)), spec.gpu_setup or GpuSetup()
        has_size = not recipe.takes_whole_gpus and (has_fraction or bool(recipe.entry.size_bytes))
        if has_size or stated_fraction(spec)[1]:
            usage.limit_bytes = limits
        elif has_fraction and not (setup.is_uncapped or counts_free_memory(spec) or has_flag(spec.args, *_OWN_CACHE_FLAGS)):
            fraction, cards = setup.fraction, self._monitor.reader.cards
            usage.limit_bytes = {gpu: min(limits[gpu], int(fraction * cards[gpu].total_bytes) + cards[gpu].context_bytes) for gpu in limits}
        else:
            model = recipe.facts.model
            usage.late_bytes = BUFFER_BYTES + (ENCODER_BYTES if model is not None and model.has_encoder else 0)

    def _unavailable_bytes(self, usage: ModelGpuUsage) -> int:
        """Return how much of its limit a starting server may have lacked, because others held it. Its fullest GPU decides."""
        lacking = [0]
        for gpu, free_bytes in zip(usage.cards, self._monitor.free_bytes(usage.cards), strict=True):
            if gpu in usage.limit_bytes and not usage.late_bytes:
                available_bytes = free_bytes + usage.measured.get(gpu, 0) - START_MARGINS * self._space.margin_bytes
                lacking.append(usage.limit_bytes[gpu] - available_bytes)
        return len(usage.cards) * max(lacking)

    def _was_disturbed(self, usage: ModelGpuUsage, spec: ModelSpec) -> bool:
        """Return whether other programs changed their memory much while a sized server started, so that it may have taken it for its own.

        Without process ids, the sign is that its GPUs have gained more than its limit, or less than that without its activations.
        If 2 starts in a row deviate by the same amount, the estimate is wrong instead.
        """
        if spec.auto_size is None:
            return False
        noise_bytes = max(self._space.margin_bytes, 2 * self._space.context_bytes)
        if usage.others_change_bytes is not None:
            return usage.others_change_bytes > noise_bytes
        if usage.late_bytes or self._recipes[spec.as_replica].facts.findings.needs_whole:  # its limit or its activations are unknown
            return False
        late_bytes = spec.auto_size.buffer_bytes // len(usage.cards)
        unused = [limit_bytes - usage.measured[gpu] for gpu, limit_bytes in usage.limit_bytes.items()]
        before = self._odd_starts.pop(spec.name, [])
        if all(-noise_bytes <= each <= late_bytes + noise_bytes for each in unused):
            return False
        self._odd_starts[spec.name] = unused
        return len(before) != len(unused) or any(abs(now - then) > noise_bytes for now, then in zip(unused, before, strict=True))

    def _measured(self, started: ModelSpec, peaks: tuple[int, ...], is_complete: bool) -> None:  # noqa: FBT001
        history = self._recipes[started.as_replica].facts.gpu
        self._recipes.set_gpu_history(started.as_replica, after_measurement(history, started, peaks, is_complete=is_complete))

    def _set_started(self, spec: ModelSpec) -> None:
        if self._recipes.describes_running(spec.as_replica):
            self._recipes.set_gpu_history(spec.as_replica, after_start(self._recipes[spec.as_replica].facts.gpu, spec))

    def _is_out_of_memory(self, why: str, replica: Replica, first_line: int) -> bool:
        """Return whether a server ran out of GPU memory, judging by its error `why`, and by its log if that goes beyond `first_line`."""
        output = self._logs.get(replica)
        lines = output.of_last_run() if output and output.count > first_line else ()
        return any(map(names_memory, (why, *lines)))

    def _after_out_of_memory(self, residency: Residency, spec: ModelSpec, cards: tuple[int, ...], error: ModelLoadFailed) -> Exception:
        """Handle a model load that ran out of GPU memory: increase the model's memory estimate, and return the exception to raise.

        The first failure gives WrongMemoryEstimate, which makes the worker retry the load. A second failure, or a model too large for the
        GPUs or for its own limit, gives ModelLoadFailed.
        """
        recipe, output = self._recipes[spec.as_replica], self._logs.get(spec.as_replica)
        setting, errors = stated_limit(recipe.entry), "\n".join([error.why, *(output.of_last_run() if output else ())])
        if setting and (lacks_cache(errors) or why_limit_too_small(recipe, 1.0)):  # an empty GPU would change nothing
            self._recipes.set_gpu_history(spec.as_replica, replace(recipe.facts.gpu, started=None))
            return ModelLoadFailed(spec.name, f"{setting} leaves it too little memory; raise or remove that setting: {error.why}")
        free_bytes, names = self._record_out_of_memory(spec, cards, was_retry=residency.is_retry)
        intended = self._recipes[spec.as_replica].spec
        footprint, space = intended.footprint, self._space
        if residency.is_retry or footprint is None or footprint.gpu_bytes > space.capacity_of(footprint.gpus):
            fix = "raise its `size` or `gpus`, or lower its context length or n_gpu_layers"
            if stated_fraction(spec)[1]:
                fix = f"change {setting}, raise its `gpus`, or lower its context length"
            return ModelLoadFailed(spec.name, f"out of memory on {names}, with {format_size(free_bytes)} free; {fix}: {error.why}")
        # The true size is unknown, so evict all it could need. The rest holds no model, and lets the capacity vary while the retry waits.
        capacities = space.capacities if footprint.shares else [space.capacity_of(footprint.gpus)] * footprint.gpus
        sizes = [max(size, capacity - space.context_bytes // 2) for size, capacity in zip(footprint.gpu_sizes, capacities, strict=False)]
        return WrongMemoryEstimate(Holding(intended.memory_bytes, Footprint.of(sizes, footprint.host_bytes)), is_retry=True)

    def _record_out_of_memory(self, spec: ModelSpec, cards: tuple[int, ...], *, was_retry: bool) -> tuple[int, str]:
        """Correct the recipe of a model whose server has ended. Return the least free memory on its GPUs, and their names."""
        free_bytes, names = self._monitor.free_bytes(cards), ", ".join(self._monitor.reader.cards[gpu].name for gpu in cards)
        self._recipes.set_gpu_history(spec.as_replica, after_out_of_memory(self._recipes[spec.as_replica].facts.gpu, spec, free_bytes))
        log.warning("gpu_out_of_memory", model=spec.name, gpus=names, free_bytes=min(free_bytes), was_retry=was_retry)
        return min(free_bytes), names

    def measured_bytes(self, residency: Residency) -> int:
        """Return the GPU memory that was measured for a loaded model, or 0."""
        usage = self._usages.get(residency.key)
        return 0 if usage is None else sum(usage.measured.values())

    def limit_bytes(self, residency: Residency) -> int:
        """Return the GPU memory that a server keeps although it may fill it only later, or 0."""
        usage = self._usages.get(residency.key)
        return 0 if usage is None else sum(usage.limit_bytes.values())

    def expect_growth(self, residency: Residency) -> None:
        """Record that a model is running requests, which may add to its GPU memory."""
        if (usage := self._usages.get(residency.key)) is not None:
            self._monitor.expect_growth(usage)

    def pressure_on(self, residency: Residency) -> GpuPressure | None:
        """Return how far other programs have filled one of a loaded model's GPUs since its load, or None if they leave enough."""
        usage = self._usages.get(residency.key)
        if usage is None or not self._monitor.is_crowded_out(usage):
            return None
        is_full = min(self._monitor.free_bytes(usage.cards)) <= FULL_SHARE * self._space.margin_bytes
        return GpuPressure.FULL if is_full else GpuPressure.TIGHT

    async def close(self, residency: Residency, close: Callable[[], Awaitable[None]]) -> None:
        """Unload a model through the callback `close`, and wait until its GPU memory is free. Raises UnloadFailed."""
        if (usage := self._usages.get(residency.key)) is None:
            await close()
            return
        await self._monitor.sample()  # or memory that another program has just taken would look like the model's
        with self._monitor.unloading(usage):
            await close()
            await self._monitor.wait_released(usage)
        await self._monitor.sample()  # growth that could not be measured was counted as another program's
        started = self._recipes[residency.replica].facts.gpu.started
        if started and not residency.has_paged_cache and self.has_run_out_of_memory(residency):
            self._record_out_of_memory(started, usage.cards, was_retry=False)

    def has_run_out_of_memory(self, residency: Residency) -> bool:
        """Return whether a model that was ready has crashed for lack of GPU memory."""
        cause = residency.unload_cause
        return cause is not None and cause.reason == "crashed" and self._is_out_of_memory(cause.detail, residency.replica, 0)

    def expected_residue(self, residency: Residency) -> int:
        """Return what a server that has never slept is expected to keep of each of its GPUs."""
        total_bytes = min(self._monitor.reader.cards[gpu].total_bytes for gpu in residency.cards)
        return min((residency.footprint or NO_FILE_YET).gpu_bytes, residue_on(total_bytes))

    def listed_residue(self, residency: Residency) -> int:
        """Return the most that the driver lists for a sleeper on one GPU, or 0."""
        usage = self._usages[residency.key]
        return max(usage.measured.values(), default=0) if usage.is_listed and usage.awake is not None else 0

    def device_of(self, residency: Residency) -> str:
        """Return the id of a server's first GPU."""
        return self._monitor.reader.cards[residency.cards[0]].id

    async def sleep(self, residency: Residency, sleep: Callable[[], Awaitable[None]], expected_bytes: int) -> int:
        """Put a model to sleep through the callback, and return what it keeps of each GPU."""
        return await self._monitor.shrink(self._usages[residency.key], sleep, expected_bytes)

    async def park[T](self, residency: Residency, park: Callable[[], Awaitable[T]]) -> T:
        """Park a sleeper through the callback."""
        return await self._monitor.vacate(self._usages[residency.key], park)

    async def wake(self, residency: Residency, wake: Callable[[], Awaitable[None]]) -> None:
        """Wake a sleeper through the callback, on the GPUs that it has been given."""
        await self._monitor.grow(self._usages[residency.key], residency.cards, wake)

    def ended(self, residency: Residency) -> None:
        """Stop tracking a model that was unloaded or failed to load."""
        self._usages.pop(residency.key, None)
