"""Read the catalogue again, and pass on what has changed. The work for the unchanged models happens off the event loop."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from itertools import chain
from typing import Final

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.errors import ChangeRefused, ModelLoadFailed
from roost.infra.catalogue_file import CatalogueChanges, CatalogueFile, truncate_names
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger
from roost.worker.control.catalogue.reconciler import Reconciler
from roost.worker.driver import EffectDriver
from roost.worker.recipes.entry_changes import EntryChanges
from roost.worker.recipes.model_recipes import ModelRecipes

SLICE_S: Final = 0.01  # of making recipes, before requests get the event loop again

log = get_logger()


class CatalogueReload:
    """A callable that reloads models.toml. An invalid file is logged and changes nothing.

    `forget_failures` gives every model a fresh start, since an operator who reloads may have removed their causes. `pinned` gives
    an entry the revision that the cluster has recorded.
    """

    def __init__(  # noqa: PLR0913, PLR0917
        self,
        file: CatalogueFile,
        driver: EffectDriver,
        recipes: ModelRecipes,
        changes: EntryChanges,
        reconciler: Reconciler,
        forget_failures: Callable[[], None],
        pinned: Callable[[ModelSpec], ModelSpec],
    ) -> None:
        self.is_shared: Callable[[str], bool] = lambda _: False  # whether the coordinator gives turns for an entry of the worker's file
        self._file = file
        self._driver = driver
        self._recipes = recipes
        self._changes = changes
        self._reconciler = reconciler
        self._forget_failures = forget_failures
        self._pinned = pinned
        self._reloading = asyncio.Lock()
        self._watchers: list[Callable[[], Awaitable[None]]] = []

    def watch(self, watcher: Callable[[], Awaitable[None]]) -> None:
        """Call `watcher` after each reload and each snapshot, before the next one."""
        self._watchers.append(watcher)

    def add_all(self) -> None:
        """Make the recipes of the models that the worker starts with. Blocks."""
        for _ in self._apply(self._file.catalogue, CatalogueChanges(added=self._file.catalogue.names), takes_turns=False):
            pass

    async def is_due(self) -> bool:
        """Return whether the file or the adopted models have changed since they were last read. Also look for missing files."""
        if self._reloading.locked():
            return False
        if self._recipes.check_missing_files():  # listings leave such a model out, so no request would notice its file
            self._driver.catalogue_changed()
        return await asyncio.to_thread(self._file.has_changed)

    async def catch_up(self, *, with_file: bool = False) -> None:
        """Read changed folders now, or also the file. Another process may have noticed the change before this one's next poll."""
        for _ in range(2):  # a reload for adopted models reads no folder
            async with self._reloading:  # one in progress may bring the change
                if not await asyncio.to_thread(self._file.is_stale if with_file else self._file.has_stale_folders):
                    return
            await self()

    def report_again(self, names: Collection[str]) -> None:
        """Send the schedulers a new verdict on these models, whose entries have not changed."""
        for name in names:
            if name in self._recipes:
                self._recipes.catalogue.put(self._recipes[name].spec)
                self._driver.catalogue_changed()

    async def check_model(self, name: str) -> None:
        """Raise ModelLoadFailed if a model's file is damaged, and have listings leave that model out."""
        recipe = self._recipes[name]
        try:
            await self._recipes.validate_files(name)
        except ModelLoadFailed:
            self._recipes.set_damaged(recipe)
            self._driver.catalogue_changed()
            raise

    async def check_file(self) -> None:
        """Raise ChangeRefused if a new worker could not start with the file as it is now."""
        try:
            await asyncio.to_thread(self._file.check_readable)
        except CannotStart as error:
            raise ChangeRefused("models", f"correct this file first, since a new worker could not start with it: {error}") from error

    async def __call__(self) -> None:
        """Reload the file. If nothing has changed, the changes that have failed are tried again."""
        changes = await asyncio.shield(self._reload(None, takes_turns=False, forgives=True))
        if changes is not None and not changes:
            for name in [name for name in self._changes.pending if name in self._file.own]:
                self._reconciler.retry(name, waits_for_turn=False)

    async def distribute(self, take: Callable[[], bool], *, takes_turns: bool) -> None:
        """Apply the coordinator's entries. With `takes_turns`, it says when each model may restart.

        `take` passes them to the file, in a thread, and returns whether they have changed. No other reload may see them first, since it
        would not wait for turns.
        """
        await asyncio.shield(self._reload(take, takes_turns=takes_turns, forgives=False))

    async def _reload(self, take: Callable[[], bool] | None, *, takes_turns: bool, forgives: bool) -> CatalogueChanges | None:
        """Apply the present entries, and return what has changed. Shield the call: half of a change would never be completed."""
        async with self._reloading:
            if take is not None and not await asyncio.to_thread(take):
                await self._notify()
                return None
            try:
                found, changes = await asyncio.to_thread(self._file.read)
            except CannotStart as error:
                log.error("catalogue_not_reloaded", why=str(error))  # noqa: TRY400  # a config error needs no traceback
                return None
            await self._recipes.sample_files(*self._recipes.catalogue.names if forgives else ())
            self._file.apply(found)
            steps, pause_at = self._apply(found, changes, takes_turns=takes_turns), time.monotonic() + SLICE_S
            for _ in chain(steps, self._refresh()) if forgives else steps:
                if time.monotonic() > pause_at:
                    await asyncio.sleep(0)
                    pause_at = time.monotonic() + SLICE_S
            await self._notify()
        names = {key: truncate_names(getattr(changes, key)) for key in ("added", "removed", "changed")}
        log.info("catalogue_reloaded", models=len(found), **names)
        return changes

    async def _notify(self) -> None:
        for watcher in self._watchers:
            await watcher()

    def _refresh(self) -> Iterator[None]:
        """Give every model a fresh start and look at its files, and yield after each."""
        self._forget_failures()
        for name in self._recipes.catalogue.names:
            self._recipes.check_files(name)
            yield
        self._driver.dispatch()

    def _apply(self, found: Catalogue, changes: CatalogueChanges, *, takes_turns: bool) -> Iterator[None]:
        """Put each change into effect, and yield after it."""
        for name in _bases_first(found, (*changes.added, *changes.changed)):
            is_distributed = self._file.is_builtin or name not in self._file.own
            self._reconciler.put(self._pinned(found.get(name)), waits_for_turn=takes_turns if is_distributed else self.is_shared(name))
            yield
        self._recipes.catalogue.set_names(found)
        for name in changes.removed:
            self._reconciler.remove(name)
            yield
        self._driver.catalogue_changed()


def _bases_first(catalogue: Catalogue, names: Sequence[str]) -> list[str]:
    return sorted(names, key=lambda name: bool(catalogue.get(name).base or catalogue.get(name).quantized_from))
