"""Assemble the asyncio side of a worker, and carry out operations on it: load, unload, unpin, re-route and drain."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from roost.cluster.errors import ChangeRefused, ModelInUse, RoostError, WorkerDraining
from roost.cluster.memory.victims import NO_PREFERRED_VICTIMS, Victims
from roost.cluster.replica import ModelOrReplica, Replica, further_replicas, model_of
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.core.effects import Grant, ReportChange
from roost.worker.core.jobs import Job, Preload
from roost.worker.driver import EffectDriver
from roost.worker.execution.pins import SavedPins
from roost.worker.execution.preparation import ModelPreparation
from roost.worker.execution.readiness import lacks_adapter_cause
from roost.worker.execution.restart import Restart
from roost.worker.execution.runner import RequestRunner
from roost.worker.execution.waiters import Waiters
from roost.worker.hosting.model_host import ModelHost
from roost.worker.metrics import WorkerMetrics


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The result of a load command: whether the model was a cache hit or miss, and the seconds waited (0.0 if already loaded)."""

    cache_result: CacheResult
    elapsed_s: float


_UNNAMED = Cause("operator")
_PINNED = Cause("pinned")


class Runtime:
    """The worker's asyncio API for running requests and loading models. It wraps the synchronous state machine `WorkerCore`."""

    def __init__(
        self,
        driver: EffectDriver,
        host: ModelHost,
        preparation: ModelPreparation,
        metrics: WorkerMetrics,
        *,
        clock: Callable[[], float],
        pins: SavedPins,
    ) -> None:
        self.pins = pins
        self.core = driver.core
        self.host = host
        self.preparation = preparation
        self.restart = Restart()
        self.stands_in_for: dict[str, tuple[str, float]] = {}  # by model: the worker whose rollout has left it only here, and since when
        self.on_operators_unload: list[Callable[[str], None]] = []
        self._driver = driver
        self._metrics = metrics
        self._clock = clock
        self._waiters = Waiters(driver, clock=clock)
        self._listeners: list[Callable[[], None]] = []
        self.drain_changed = asyncio.Event()  # its one waiter clears it
        self._idle = asyncio.Event()
        self._changed = asyncio.Event()
        driver.add_observer(self._handle_effect, ReportChange)
        driver.add_observer(metrics.observe_effect, Grant)
        # Bound methods, so that a request does not pass through this class.
        runner = RequestRunner(driver, host, self.preparation, self._waiters, metrics, clock=clock)
        self.add_observer = driver.add_observer
        self.generate = runner.generate
        self.request_status = runner.request_status
        self.count_rejections = runner.count_rejections

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Register a listener that is called whenever the worker's reported state changes."""
        self._listeners.append(listener)

    async def load(
        self, name: ModelOrReplica, *, is_pinned: bool = False, leaving: Victims = NO_PREFERRED_VICTIMS, cause: Cause = _UNNAMED
    ) -> LoadResult:
        """Load a model and wait until it is ready. Raises UnknownModel, ModelTooLarge, NoCapacity, ModelLoadFailed, WorkerDraining."""
        started = self._clock()
        spec = self.core.catalogue.get(model_of(name))
        await self.preparation.preflight(spec)
        lacks_adapter = bool(spec.base) and not self.preparation.adapters.is_loaded(spec)
        with self.host.history.loading(spec.base or spec.name, cause):
            preload = self.core.commands.preload(name, started, is_pinned=is_pinned, leaving=leaving)
            result = await self._wait_loaded(preload)
        if is_pinned and (resident := self.core.cache.get(preload.replica)) is not None and resident.is_pinned:
            self.pins.add(resident.replica)
            await self.pins.save()
        if spec.base:
            while (adapter := await self.preparation.adapters.acquire(self.core.catalogue.get(spec.name), preload.replica)) is None:
                await self.reload(preload.replica, lacks_adapter_cause(spec.name))
            adapter.release()
        if lacks_adapter and result is CacheResult.HIT:
            result = CacheResult.COLD_START
        return LoadResult(result, 0.0 if result is CacheResult.HIT else self._clock() - started)

    async def reload(self, name: ModelOrReplica, cause: Cause | None) -> None:
        """Wait until a model is loaded. With a `cause`, one that is ready first drains and restarts. Raises the errors of `load`."""
        spec = self.core.catalogue.get(model_of(name))
        with self.host.history.loading(spec.base or spec.name, cause or _UNNAMED):
            await self._wait_loaded(self.core.commands.preload(name, self._clock(), restart=cause))

    async def restore_pin(self, replica: Replica) -> None:
        """Load and pin a model of `pins`. Raises the errors of `load`.

        A failure is reported with the worker's state, which is how a scheduler knows to send this worker an unpin or unload of the model.
        """
        model = replica.model
        try:
            await self.preparation.preflight(self.core.catalogue.get(model))
            if replica in self.pins.replicas:  # it may have been unpinned meanwhile
                with self.host.history.loading(model, _PINNED):
                    await self._wait_loaded(self.core.commands.preload(replica, self._clock(), is_pinned=True))
        except RoostError as error:
            if replica not in self.pins.replicas or isinstance(error, WorkerDraining):
                return
            failing = further_replicas(model) if self.core.cache.serving(model) else model
            if failing not in self.core.failures.snapshot:
                self.core.failures.load_failed(failing, error)
                self._driver.dispatch()
            raise

    async def _wait_loaded(self, preload: Preload) -> CacheResult:
        ready = self._waiters.wait(preload)
        try:
            await ready
        finally:
            self._waiters.release(preload)
        return preload.cache_result

    async def unload(self, name: ModelOrReplica, *, when_free: bool = False, migrates: bool = False, cause: Cause = _UNNAMED) -> bool:
        """Unload a model. Return False if it was not resident. Raises UnknownModel, or ModelInUse unless an option below is set.

        `when_free` waits until no request uses the model. `migrates` also waits, and migrates resumable streams to other workers.
        A server that `migrates` sleeps if it can, as after an eviction.
        The model's pin ends too, unless the model only moves or has new settings.
        """
        if migrates:
            with self.core.migrating(name):
                return await self._unload(name, cause, when_free=True, keeps_pin=True, may_sleep=True)
        if cause.reason == _UNNAMED.reason:
            for listener in self.on_operators_unload:
                listener(model_of(name))
        if cause.reason == "removed":  # also if it is in use
            self.pins.discard(name)
        try:
            return await self._unload(name, cause, when_free=when_free, keeps_pin=cause.reason == "changed")
        finally:
            await self.pins.save()

    async def _unload(self, name: ModelOrReplica, cause: Cause, *, when_free: bool, keeps_pin: bool, may_sleep: bool = False) -> bool:
        while True:
            self._changed.clear()
            try:
                closing = self.core.commands.unload(name, self._clock(), cause, may_sleep=may_sleep)
            except ModelInUse:
                if not when_free:
                    raise
            else:
                break
            await self._changed.wait()
        self._driver.dispatch()
        spec = self.core.catalogue.get(model_of(name))
        if not keeps_pin:
            self.pins.discard(self.core.commands.resolve(name))
        if spec.base:
            return await self.preparation.adapters.unload(spec, has_changed=cause.reason == "changed")
        while any(each.stage is Stage.CLOSING and each.awake is not None and not each.is_stuck for each in closing):  # going to sleep
            self._changed.clear()
            await self._changed.wait()
        await self.host.wait_closed(*[each for each in closing if each.stage is Stage.CLOSING])
        return bool(closing)

    def start_unasked(self, replica: Replica) -> Residency | None:
        """Start or wake a model if that needs no download and no eviction, and return its entry. Raises UnknownModel."""
        residency = self.core.commands.start_unasked(replica, self._clock())
        self._driver.dispatch()
        return residency

    def set_aside(self, replica: Replica, cause: Cause) -> None:
        """Put an idle model to sleep, or stop it if it cannot sleep. Raises UnknownModel, ModelInUse."""
        self.core.commands.unload(replica, self._clock(), cause, may_sleep=True)
        self._driver.dispatch()

    def unload_idle(self) -> None:
        """Unload models that have been idle for their `idle_unload_s`, and expired models that nobody needs."""
        self.core.commands.unload_idle(self._clock())
        self._driver.dispatch()

    def unloads_in_s(self, name: str) -> float:
        """Return the time until a model is unloaded if no further request comes, or inf."""
        now = self._clock()
        return max(0.0, self.core.commands.unloads_at(name, now) - now)

    def expire(self, name: str, caller: str, keep_s: float = 0.0) -> None:
        """Record that `caller` is done with a model in `keep_s` seconds, and unload it once nobody else needs it. Raises UnknownModel."""
        self.core.commands.expire(name, caller, self._clock(), keep_s)
        self._driver.dispatch()

    def cancel_load(self, name: ModelOrReplica) -> None:
        """Cancel a model's load, unless another caller is waiting for it."""
        self.core.commands.cancel_load(name, self._clock())
        self._driver.dispatch()

    def unpin(self, name: str) -> bool:
        """Make a pinned model evictable. Return False if it was not pinned. Follow it with `pins.save`. Raises UnknownModel."""
        spec = self.core.catalogue.get(name)
        self.pins.discard(spec.base or spec.name)
        was_pinned = self.core.commands.unpin(name, self._clock())
        self._driver.dispatch()
        return was_pinned

    def reroute(self, name: ModelOrReplica, requests: int) -> None:
        """Return up to `requests` queued requests for model `name` to their clients, to retry on other workers. Raises UnknownModel."""
        for _ in range(self.core.reroute(name, requests, self._clock())):
            self._metrics.migrated("queue", is_handed_over=True)
        self._driver.dispatch()

    def expect_load(self, name: str) -> None:
        """Prepare for the load of a model whose requests wait in a scheduler. Raises UnknownModel."""
        self.core.expect_load(name)
        self._driver.dispatch()

    def set_must_finish(self, job: Job, *, must_finish: bool) -> None:
        """Keep a background request from being stopped for other work, or allow that again."""
        self.core.set_must_finish(job, self._clock(), must_finish=must_finish)
        self._driver.dispatch()

    def drain(self, *, resume: bool, grace_s: float | None = None, restarts: bool = False) -> int:
        """Stop accepting new requests, and return the number of unfinished ones.

        - `resume`: end the drain and accept requests again.
        - `grace_s`: requests still running after this many seconds migrate to other workers.
        - `restarts`: restart the worker process once it is idle. A later call can cancel the restart.
        """
        unfinished = self.core.drain(resume=resume, until=math.inf if grace_s is None else self._clock() + grace_s)
        self.restart.set_requested(is_wanted=restarts, grace_s=grace_s)
        self.drain_changed.set()
        self._driver.dispatch()
        return unfinished

    async def restart_when_idle(self) -> None:
        """Restart the worker once it has no requests, unless an operator is draining it or it could not start again."""
        with suppress(ChangeRefused):  # the reload logs what is wrong with the file
            await self.restart.check()
            if not self.core.is_draining:
                self.restart.set_requested(is_wanted=True, grace_s=None)

    def begin_stop(self, grace_s: float) -> None:
        """Drain for a stop, which no operator can undo. Requests still running after `grace_s` seconds migrate."""
        self.core.begin_stop(self._clock() + grace_s)
        self.drain_changed.set()
        self._driver.dispatch()

    async def wait_idle(self) -> None:
        """Wait until no request is running or queued."""
        while self.core.slots.unfinished:
            self._idle.clear()
            await self._idle.wait()

    def _handle_effect(self, _: ReportChange) -> None:
        self._changed.set()
        if not self.core.slots.unfinished:
            self._idle.set()
        for listener in self._listeners:
            listener()
