"""Carry out the cache's decisions on one server that can sleep: write its weights, put it to sleep, park it, wake it, and measure it.

A step that fails or is overdue costs only time: the server is stopped, and its requests wait for a new one.
"""

import asyncio
import enum
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Final

from roost.cluster.errors import EngineFailed
from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.replica import log_fields
from roost.infra.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Cause, Parking, Residency, Stage
from roost.worker.core.cache.sleep import MAX_MEASURE_S, MEASURE_S, PINNED_FACTOR, as_parked, describe_sleeper
from roost.worker.driver import EffectDriver
from roost.worker.engines import boundary
from roost.worker.engines.command.declaration import sleeping_host_bytes
from roost.worker.engines.interface import LoadedModel, Parkable, Sleepable, SleepUse
from roost.worker.hosting.gpu_loads import GpuLoads
from roost.worker.hosting.gpu_turns import GpuTurns
from roost.worker.hosting.model_history import ModelHistory
from roost.worker.hosting.sleep_disk import SleepDisk
from roost.worker.metrics import WorkerMetrics
from roost.worker.recipes.recipe import ModelRecipe
from roost.worker.recipes.servers.sizing import weights_of
from roost.worker.tasks import task_scope, until
from roost.worker.timeouts import scaled_timeout

PROCESS_BYTES: Final = 4 * 10**9  # the RAM of a vLLM server whose processes cannot be measured
MIN_CHANGE: Final = 0.02  # of a measurement; a smaller change is not worth a report
# A step is overdue after MIN_STEP_S, plus the time of its bytes at these rates. vLLM pins its RAM at about 1.7 GB/s.
MIN_STEP_S: Final = 20.0
MIN_RAM_BYTES_PER_S: Final = 400e6
MIN_DISK_BYTES_PER_S: Final = 40e6

log = get_logger()


class Means(enum.Enum):
    """What a step relies on."""

    FILE = enum.auto()
    RAM = enum.auto()
    PARKING = enum.auto()


@dataclass(frozen=True, slots=True)
class SleepHost:
    """What a worker's sleeping servers share. `barred` has the means that were overdue, or slower than a start, by entry and weights."""

    driver: EffectDriver
    gpus: GpuLoads
    turns: GpuTurns
    disk: SleepDisk
    history: ModelHistory
    metrics: WorkerMetrics
    clock: Callable[[], float]
    barred: set[tuple[str, Means]] = field(default_factory=set)


class ModelSleep:
    """One server's sleeps. Set `interrupt` when the cache has told it to wake, to be parked or to stop."""

    def __init__(self, host: SleepHost, residency: Residency, recipe: ModelRecipe, model: LoadedModel) -> None:
        assert isinstance(model, Sleepable)  # noqa: S101 - the caller has checked it
        self.interrupt = asyncio.Event()
        self._host = host
        self._core = host.driver.core
        self._residency = residency
        self._model: LoadedModel = model
        self._server: Sleepable = model
        self._identity = ascii((residency.model, model.fingerprint, recipe.entry.args, recipe.entry.options))
        self._stated_bytes = sleeping_host_bytes(recipe.spec) or 0
        gpu_bytes = residency.size_bytes - residency.holding.host_bytes
        self._weights_bytes = min(gpu_bytes, weights_of(recipe.spec, recipe.facts.model) or recipe.facts.weights_bytes or gpu_bytes)
        self._process_bytes = PROCESS_BYTES  # before its first sleep
        self._residue_bytes = host.gpus.expected_residue(residency)
        self._means: Means | None = None  # of its next or present sleep
        self._asleep_bytes: dict[Means, int] = {}  # its RAM, as measured
        self._is_prepared = False
        self._is_asleep = False

    @property
    def is_asleep(self) -> bool:
        """Whether the server has freed its weights and KV cache, and has not begun to wake."""
        return self._is_asleep

    # --- while it is awake ---

    async def plan(self) -> None:
        """Measure the server, choose where its weights go, and tell the cache what it would keep."""
        residency, server = self._residency, self._server
        use = self._with_file_in_ram(await server.sleep_use())
        residency.file_bytes, residency.cached_bytes = use.file_bytes, use.cached_bytes
        if not (residency.wakes or use.file_bytes):
            self._process_bytes = use.host_bytes or PROCESS_BYTES
        means = Means.RAM if self._may_use(Means.RAM) else None
        if server.can_write_weights and self._may_use(Means.FILE):
            has_file = use.file_bytes > 0 or self._is_prepared
            if has_file or await self._host.disk.promise(residency, self._weights_bytes, self._delete_file):
                means = Means.FILE
        if residency.awake is not None or residency.stage is Stage.CLOSING:  # it was evicted meanwhile
            return
        self._means = means if server.can_sleep else None
        residency.asleep = None if self._means is None else self._holding(self._residue_bytes, self._expected_ram(self._means))
        residency.keeps_ram = True
        residency.parking = None
        if isinstance(server, Parkable) and server.can_park and self._may_use(Means.PARKING):
            residency.parking = Parking(can_move=server.can_move)
        if residency.kept_ram_bytes and _has_changed(residency.holding.host_bytes, use.host_bytes):
            self._core.lifecycle.measured(residency, use.host_bytes, 0, self._host.clock())
            self._host.driver.dispatch()

    async def stay_ready(self) -> None:
        """Until cancelled, write the weights in idle time if swaps are to be expected, and keep the plan current."""
        while True:
            await asyncio.sleep(MEASURE_S)
            is_due = self._means is Means.FILE and not self._is_prepared and self._host.disk.allows_early_write
            if is_due and self._core.cache.sleepers.should_write_early(self._residency, self._core.catalogue):
                try:
                    await self._server.prepare_sleep(to_file=True)
                except EngineFailed as error:
                    self._failed("write", error.why)
                self._is_prepared = True
            if not self._residency.is_in_use or not self._residency.file_bytes:
                await self.plan()

    async def _delete_file(self) -> None:
        """Give an awake server's file up for a download. Its next sleep may then have to use RAM."""
        if self._residency.stage is Stage.READY:
            await self._server.prepare_sleep(to_file=False)
            self._is_prepared = False
            await self.plan()

    def _with_file_in_ram(self, use: SleepUse) -> SleepUse:
        """Count a file on a tmpfs as RAM, since the kernel cannot drop its pages."""
        if not (self._host.disk.is_in_ram and use.file_bytes):
            return use
        return replace(use, host_bytes=(use.host_bytes or PROCESS_BYTES) + use.file_bytes)

    def _may_use(self, means: Means) -> bool:
        return (self._identity, means) not in self._host.barred

    def _bar(self, means: Means) -> None:
        self._host.barred.add((self._identity, means))

    def _expected_ram(self, means: Means) -> int:
        if means in self._asleep_bytes:
            return self._asleep_bytes[means]
        if means is Means.FILE:
            return self._process_bytes + self._weights_bytes if self._host.disk.is_in_ram else self._process_bytes
        return self._stated_bytes or self._process_bytes + round(PINNED_FACTOR * self._weights_bytes)

    def _holding(self, gpu_bytes: int, host_bytes: int) -> Holding:
        cards = self._residency.cards
        return Holding(len(cards) * gpu_bytes + host_bytes, Footprint(len(cards), gpu_bytes, host_bytes, cards))

    # --- from its eviction until it serves again ---

    async def sleep_then_wake(self, stop: asyncio.Event) -> bool:
        """Put the server to sleep, and wake it when needed. Return True once it serves again, or False if it must be stopped."""
        residency, host, means = self._residency, self._host, self._means
        if means is None or residency.asleep is None:
            return False
        kept = await until(stop, self._attempt("sleep", means, self._sleep))
        if kept is not None:
            host.history.unloaded(residency, is_asleep=True)
        while kept is not None and not stop.is_set():
            self.interrupt.clear()
            self._core.lifecycle.slept(residency, kept, host.clock())
            host.driver.dispatch()
            if not await self._survives_until_needed() or stop.is_set():
                return False
            if residency.stage is Stage.LOADING:
                return bool(await until(stop, self._wake(means))) and not stop.is_set() and self._serve()
            kept = await until(stop, self._attempt("park", Means.PARKING, self._park))
        return False

    async def _survives_until_needed(self) -> bool:
        async with task_scope() as tasks:
            measuring = tasks.create_task(self._follow_sleeper())
            why = await until(self.interrupt, boundary.wait_lost(self._model, self._residency.model))
            measuring.cancel()
        if why is not None:
            log.warning("model_lost", **log_fields(self._residency.replica), why=why)
            self._core.lifecycle.lost(self._residency, self._host.clock(), Cause("crashed", why))
            self._host.driver.dispatch()
        return why is None

    async def _follow_sleeper(self) -> None:
        """Measure the sleeper less and less often. It hardly changes, a measurement walks GBs of pages, and there may be a hundred."""
        residency, pause_s = self._residency, MEASURE_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_MEASURE_S)
            use = self._with_file_in_ram(await self._server.sleep_use())
            gpu_bytes = 0 if residency.is_parked else self._host.gpus.listed_residue(residency)
            held = residency.footprint
            if residency.stage is not Stage.ASLEEP or held is None:
                return
            is_cached_anew = abs(use.cached_bytes - residency.cached_bytes) > MIN_CHANGE * use.file_bytes
            if is_cached_anew or _has_changed(held.host_bytes, use.host_bytes) or _has_changed(held.gpu_bytes, gpu_bytes):
                self._record(use)
                self._residue_bytes = gpu_bytes or self._residue_bytes
                self._core.lifecycle.measured(residency, use.host_bytes, gpu_bytes, self._host.clock())
                self._host.driver.dispatch()

    def _record(self, use: SleepUse) -> None:
        self._residency.file_bytes, self._residency.cached_bytes = use.file_bytes, use.cached_bytes
        if use.host_bytes and self._means is not None and not self._residency.is_parked:
            self._asleep_bytes[self._means] = use.host_bytes

    async def _sleep(self) -> Holding:
        async def sleep() -> None:
            use = self._with_file_in_ram(await self._server.sleep(to_file=self._means is Means.FILE))
            self._means = Means.FILE if use.file_bytes and self._means is Means.FILE else Means.RAM  # the write may have failed
            self._record(use)

        self._residue_bytes = await self._host.gpus.sleep(self._residency, sleep, self._residue_bytes)
        self._is_prepared = self._means is Means.FILE
        self._is_asleep = True
        return self._holding(self._residue_bytes, self._expected_ram(self._means or Means.RAM))

    async def _park(self) -> Holding:
        assert isinstance(self._server, Parkable)  # noqa: S101 - or the cache would not have been told that it can be parked
        use = self._with_file_in_ram(await self._host.gpus.park(self._residency, self._server.park))
        self._record(use)
        return self._holding(0, use.host_bytes or as_parked(self._residency.unparked or self._residency.holding).host_bytes)

    async def _wake(self, planned: Means) -> bool:
        residency, server, gpus = self._residency, self._server, self._host.gpus
        means = self._means or planned
        has_woken = False

        async def unpark() -> bool:
            assert isinstance(server, Parkable)  # noqa: S101 - it is parked
            await server.unpark(gpus.device_of(residency))
            return True

        async def wake() -> bool:
            await server.wake()
            return True

        async def restore() -> None:
            nonlocal has_woken
            if not residency.is_parked or await self._in_time("unpark", Means.PARKING, unpark):
                has_woken = bool(await self._in_time("wake", means, wake))

        async with self._host.turns.share(residency):
            self._is_asleep = False
            residency.load_started_at = self._host.clock()
            await gpus.wake(residency, restore)
        return has_woken

    def _serve(self) -> bool:
        residency, host = self._residency, self._host
        elapsed_s = host.clock() - residency.load_started_at
        log.info("model_woke", **log_fields(residency.replica), elapsed_s=round(elapsed_s, 3), **residency.wake_kind._asdict())
        if residency.wake_kind.is_from_disk and elapsed_s > self._core.expected.load_s(residency.model):
            log.warning("sleep_file_too_slow", **log_fields(residency.replica), why="a wake from this disk takes longer than a start")
            self._bar(Means.FILE)
        host.metrics.sleep.woke(describe_sleeper(residency, elapsed_s), elapsed_s)
        host.history.loaded(residency, self._model.max_parallel, has_slept=True)
        self._core.lifecycle.loaded(residency, self._model.max_parallel, host.clock())
        host.driver.dispatch()
        return True

    async def _attempt[T](self, step: str, means: Means, call: Callable[[], Awaitable[T]]) -> T | None:
        async with self._host.turns.share(self._residency):
            return await self._in_time(step, means, call)

    async def _in_time[T](self, step: str, means: Means, call: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of a step, or None if it has failed or is overdue."""
        began_at = self._host.clock()
        overdue = asyncio.Event()
        async with task_scope() as tasks:
            timer = tasks.create_task(self._set_when_overdue(overdue, step, means))
            result = await until(overdue, self._unless_failed(step, call))
            timer.cancel()
        elapsed_s = self._host.clock() - began_at
        if result is not None:
            log.info("sleep_step", **log_fields(self._residency.replica), step=step, elapsed_s=round(elapsed_s, 3))
        elif overdue.is_set():
            self._bar(means)
            self._failed(step, f"its server did not respond within {elapsed_s:.0f} s, so this model will not use that step again")
        return result

    async def _unless_failed[T](self, step: str, call: Callable[[], Awaitable[T]]) -> T | None:
        try:
            return await call()
        except EngineFailed as error:
            self._failed(step, error.why)
        except Exception as error:  # one engine's bug must not end the worker
            log.exception("sleep_step_broke", **log_fields(self._residency.replica), step=step)
            self._failed(step, repr(error))
        return None

    async def _set_when_overdue(self, overdue: asyncio.Event, step: str, means: Means) -> None:
        """Allow a step the time of its bytes in RAM. If it may be waiting for the disk, allow it that time too."""
        residency = self._residency
        size_bytes = self._residue_bytes if means is Means.PARKING else max(self._weights_bytes, residency.file_bytes)
        is_first_write = step == "sleep" and not residency.file_bytes
        was_on_disk = step == "wake" and residency.cached_bytes < residency.file_bytes
        await _wait(MIN_STEP_S + size_bytes / MIN_RAM_BYTES_PER_S)
        if means is Means.FILE:
            use = await self._server.sleep_use()
            if is_first_write or was_on_disk or use.cached_bytes < use.file_bytes:
                await _wait(size_bytes / MIN_DISK_BYTES_PER_S)
        overdue.set()

    def _failed(self, step: str, why: str) -> None:
        log.warning(f"model_{step}_failed", **log_fields(self._residency.replica), why=why)  # noqa: G004
        self._host.metrics.sleep.step_failed(step)


async def _wait(seconds: float) -> None:
    """Wait this long, or longer while the machine's CPUs are overloaded."""
    try:
        async with scaled_timeout(seconds):
            await asyncio.Event().wait()
    except TimeoutError:
        return


def _has_changed(before_bytes: int, measured_bytes: int) -> bool:
    return measured_bytes > 0 and abs(measured_bytes - before_bytes) > MIN_CHANGE * before_bytes
