"""Bring the models in memory in line with their entries: restart those that have changed, and unload those that were removed."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Final

from roost.cluster import config_entries
from roost.cluster.errors import EngineFailed, ModelInUse, ModelLoadFailed, RoostError, WorkerDraining
from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.differences import differences
from roost.cluster.replica import Replica
from roost.cluster.worker_state import CacheResult
from roost.worker.core.cache.residency import Cause, Stage
from roost.worker.execution.runtime import Runtime
from roost.worker.hosting.fetcher import Fetcher
from roost.worker.recipes.entry_changes import ChangeStage, EntryChanges
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.tasks import task_scope

RETRY_S: Final = 1.0  # for an unload that has failed, or a model that is still being downloaded
TURN_CHECK_S: Final = 0.25


class Reconciler:
    """Has at most one task for each model, which a later edit of that model replaces."""

    def __init__(self, runtime: Runtime, recipes: ModelRecipes, changes: EntryChanges, fetcher: Fetcher) -> None:
        self._runtime = runtime
        self._core = runtime.core
        self._recipes = recipes
        self._changes = changes
        self._fetcher = fetcher
        self._group: asyncio.TaskGroup | None = None
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Restart and unload models during the block."""
        async with task_scope() as group:
            self._group = group
            try:
                yield
            finally:
                self._group = None
                for task in self._tasks.values():
                    task.cancel()

    def put(self, entry: ModelSpec, *, waits_for_turn: bool) -> None:
        """Add or change a model. With `waits_for_turn`, one that is serving restarts only after `begin`.

        A model that is still returning from a failed change keeps its turn, or another replica would restart while it is down.
        """
        name = entry.name
        is_ready, is_loading = self._is_ready(name), self._core.cache.find_any(name) is CacheResult.JOIN
        is_known, is_returning = name in self._recipes, self._is_at(name, ChangeStage.FAILED) and name in self._tasks
        if name in self._core.catalogue.retired:  # it is added again before it has left, and its old entry is not to be kept
            is_ready = is_loading = False
            self._cancel(name)
        elif self._is_at(name, ChangeStage.PREPARING):  # a restart is not cancelled, or the model might stay unloaded
            self._cancel(name)
        self._core.failures.forget(name)
        self._changes.offer(entry, is_ready=is_ready and not entry.base, is_loading=is_loading and not entry.base)
        if (change := self._changes.pending.get(name)) is None:
            if is_known and entry.base:
                self._start(name, self._unload_adapter(name))
            elif self._is_outdated(name):
                self.restart(name)
        elif change.stage is ChangeStage.PREPARING or (change.stage is ChangeStage.WAITING and (is_returning or not waits_for_turn)):
            self._prepare(name)

    def remove(self, name: str) -> None:
        """Unload a model that the catalogue has retired once its requests have ended, and then forget it."""
        self._changes.withdraw(name)
        self._runtime.pins.discard(name)
        if self._recipes[name].entry.base or self._is_needed(name):
            self._start(name, self._retire(name))
        else:
            self._cancel(name)
            self._recipes.remove(name)

    def begin(self, name: str) -> None:
        """Begin a model's change, if it is waiting."""
        if self._is_at(name, ChangeStage.WAITING):
            self._prepare(name)

    def retry(self, name: str, *, waits_for_turn: bool) -> None:
        """Try a model's change again, if it has failed."""
        if self._is_at(name, ChangeStage.FAILED):
            self._changes.advance(name, ChangeStage.WAITING)
            if not waits_for_turn or name in self._tasks:  # it is still returning, so it keeps its turn
                self.begin(name)

    def stage_of(self, name: str) -> str:
        """Return the stage of a pending change, as a ModelChange has it."""
        match self._changes.pending[name].stage:
            case ChangeStage.WAITING:
                return config_entries.WAITING
            case ChangeStage.PREPARING:
                return config_entries.DOWNLOADING
            case ChangeStage.ON_TRIAL:
                return config_entries.DRAINING if self._recipes.restart_cause(self._first_replica(name)) else config_entries.LOADING
        return config_entries.FAILED

    def _prepare(self, name: str) -> None:
        """Get the new entry's files while the old server goes on serving."""
        self._cancel(name)
        wanted = self._changes.pending[name].wanted
        if self._is_held(name) and self._fetcher.lacks_files(wanted):
            self._changes.advance(name, ChangeStage.PREPARING)
            self._start(name, self._download(wanted))
        else:
            self._try(wanted)

    async def _download(self, wanted: ModelSpec) -> None:
        try:
            await self._fetcher.prefetch(wanted)
        except RoostError as error:
            if wanted.name in self._changes.pending:  # it ends early if the old entry does not load
                self._changes.advance(wanted.name, ChangeStage.FAILED, _why(error))
        else:
            del self._tasks[wanted.name]
            if (change := self._changes.pending.get(wanted.name)) is not None:
                self._try(change.wanted)

    def _try(self, wanted: ModelSpec) -> None:
        name, cache = wanted.name, self._core.cache
        if cache.find_any(name) is CacheResult.COLD_START and not self._is_ready(name):
            self._changes.complete(name)
            self.restart(name)
            return
        recipe = self._recipes.preview(wanted)
        holding = recipe.holding
        if (error := cache.budget.too_large(name, holding)) is not None:
            self._changes.advance(name, ChangeStage.FAILED, str(error))
        elif not cache.can_restart_as(self._first_replica(name), holding, is_single=not recipe.spec.can_replicate):
            self._changes.advance(name, ChangeStage.FAILED, "it does not fit beside the pinned models")
        else:
            self._changes.advance(name, ChangeStage.ON_TRIAL)
            self.restart(name)

    def restart(self, name: str) -> None:
        """Restart a model in memory that no longer runs by its recipe, once its requests have ended."""
        has_dropped = False
        for sleeper in [each for each in self._core.cache.replicas(name) if each.stage is Stage.ASLEEP]:
            self._recipes.follow(sleeper.replica)
            if (cause := self._recipes.restart_cause(sleeper.replica)) is not None:
                self._runtime.host.stops.mark_lost(sleeper, cause.detail, cause.reason)
                has_dropped = True
        if (name in self._changes.pending and not has_dropped) or self._core.cache.find_any(name) is not CacheResult.COLD_START:
            self._start(name, self._settle_each(name))

    async def _settle_each(self, name: str) -> None:
        """Restart a model's replicas one at a time. The first one tries a changed entry, so the others get one that works."""
        first = self._first_replica(name)
        await self._settle_in_turn(first)
        for replica in self._recipes.running_replicas(name):
            if replica != first and self._core.cache.find(replica) is not CacheResult.COLD_START:
                await self._settle_in_turn(replica)

    async def _settle_in_turn(self, replica: Replica) -> None:
        stops = self._runtime.host.stops
        while stops.awaits_turn(replica):  # noqa: ASYNC110 - a request may have restarted a sibling
            await asyncio.sleep(TURN_CHECK_S)
        if self._is_on_trial(replica.model) or not stops.has_unloadable_files(replica):
            await self._settle(replica)

    async def _settle(self, replica: Replica) -> None:
        """Drain and restart a replica until it runs by its model's recipe. The host sees the result of each load."""
        name = replica.model
        self._recipes.follow(replica)
        while (cause := self._recipes.restart_cause(replica)) is not None or self._is_on_trial(name):
            try:
                await self._runtime.reload(replica, cause)
            except WorkerDraining:  # the drain may be called off
                await asyncio.sleep(RETRY_S)
            except ModelLoadFailed:  # an operator has unloaded it, or it has no settings that work
                if self._is_on_trial(name):
                    self._changes.complete(name)
                return
            except RoostError as error:  # it got no memory
                if not self._is_on_trial(name):
                    return
                self._changes.advance(name, ChangeStage.FAILED, str(error))
                with suppress(RoostError):
                    await self._runtime.reload(replica, self._recipes.restart_cause(replica))
            else:
                if self._is_on_trial(name) and replica in self._recipes.running:
                    self._changes.load_succeeded(self._recipes.running[replica])

    def _first_replica(self, name: str) -> Replica:
        """Return the first of a model's replicas that is ready or loading, or else the one that a load would start."""
        cache = self._core.cache
        return next((each for each in cache.replicas_of(name) if cache.find(each) is not CacheResult.COLD_START), Replica(name))

    def _is_ready(self, name: str) -> bool:
        return any(each.stage is Stage.READY for each in self._core.cache.replicas(name))

    def _is_outdated(self, name: str) -> bool:
        """Return whether any replica in memory does not run by the model's recipe."""
        recipes = self._recipes
        replicas = recipes.running_replicas(name)
        return any(recipes.restart_cause(each) or differences(recipes[each].entry, recipes[name].entry) for each in replicas)

    def _is_on_trial(self, name: str) -> bool:
        return self._is_at(name, ChangeStage.ON_TRIAL)

    def _is_at(self, name: str, stage: ChangeStage) -> bool:
        return (change := self._changes.pending.get(name)) is not None and change.stage is stage

    async def _unload_adapter(self, name: str) -> None:
        with suppress(ModelInUse, EngineFailed):  # its next request replaces it
            await self._runtime.unload(name, cause=Cause("changed"))

    async def _retire(self, name: str) -> None:
        while True:
            with suppress(EngineFailed):
                await self._runtime.unload(name, when_free=True, cause=Cause("removed"))
            if not self._is_needed(name):
                break
            await asyncio.sleep(RETRY_S)
        self._recipes.remove(name)

    def _is_needed(self, name: str) -> bool:
        """Return whether a removed model must stay known: it is in memory, or another model's files or server depend on it."""
        if self._is_held(name) or self._recipes.quantized_of(name):
            return True
        if any(each.worked.quantized_from and each.worked.quantized_from[0] == name for each in self._changes.pending.values()):
            return True
        return self._recipes[name].entry.has_adapters and bool(self._core.catalogue.adapters_of(name))

    def _is_held(self, name: str) -> bool:
        return bool(self._core.cache.replicas_of(name)) or name in self._core.tiers.fetches

    def _start(self, name: str, work: Coroutine[None, None, None]) -> None:
        self._cancel(name)
        if self._group is None:  # the worker stops
            work.close()
            return
        task = self._tasks[name] = self._group.create_task(work, name=f"reconcile {name}")
        task.add_done_callback(lambda _: self._tasks.get(name) is task and self._tasks.pop(name))

    def _cancel(self, name: str) -> None:
        if (task := self._tasks.pop(name, None)) is not None:
            task.cancel()


def _why(error: RoostError) -> str:
    return error.why if isinstance(error, ModelLoadFailed) else str(error)
