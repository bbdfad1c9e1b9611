"""Keep the scheduler's list of models up to date as models.toml changes and as scheduled preloading periods start and end."""

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.config_entries import ConfigEntry
from roost.cluster.worker_state import CatalogueModel
from roost.infra.catalogue_file import CatalogueFile, truncate_names
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import Logger
from roost.scheduler.inputs import CatalogueChanged


class SchedulerCatalogue:
    """The scheduler's list of model definitions, read from models.toml. Calling the object reloads it; a bad file is logged and ignored."""

    def __init__(
        self,
        path: Path | None,
        variable: str,
        *,
        on_change: Callable[[CatalogueChanged], object],
        log: Logger,
        wall: Callable[[], float] = time.time,
        is_beside_worker: bool = False,
    ) -> None:
        """Read the file, or the built-in catalogue if `path` is None. `on_change` gets each later list; `wall` returns Unix seconds.

        With `is_beside_worker`, a worker in this process reads the same file and logs its reloads.

        Raises CannotStart, which names the environment `variable` if the file is unreadable.
        """
        self._wall = wall
        self.file = CatalogueFile(path, variable)
        self._watchers: list[Callable[[], None]] = []
        self._log = log
        self._is_beside_worker = is_beside_worker
        self._on_change = on_change
        self._scheduled = _with_keep_warm(self.file.catalogue)
        self._min_replicas = self._current_min_replicas()
        self._is_changed = False

    @property
    def models(self) -> tuple[CatalogueModel, ...]:
        """The configured models. A model with a `keep_warm` schedule has a minimum of 0 replicas outside the scheduled hours."""
        return tuple(self.file.catalogue.catalogue_models(self._wall()))

    def watch(self, watcher: Callable[[], None]) -> None:
        """Call `watcher` after each reload of the file."""
        self._watchers.append(watcher)

    def _current_min_replicas(self) -> tuple[int, ...]:
        wall_s = self._wall()
        return tuple(spec.copies.at_least_at(wall_s) for spec in self._scheduled)

    async def is_due(self) -> bool:
        """Return whether to reload the model list: models.toml changed, or a model's `keep_warm` (preloading) period began or ended."""
        self._is_changed = await asyncio.to_thread(self.file.has_changed)
        return self._is_changed or self._current_min_replicas() != self._min_replicas

    async def __call__(self) -> None:
        if not self._is_changed and self._current_min_replicas() != self._min_replicas:
            self._notify()
            return
        try:
            await asyncio.to_thread(self.file.read_own)
        except CannotStart as error:
            log_failure = self._log.debug if self._is_beside_worker else self._log.error
            log_failure("catalogue_not_reloaded", why=str(error))
            return
        found, changes = self.file.merge()
        self.file.apply(found)
        for watcher in self._watchers:
            watcher()
        if changes:
            self._notify()
        log_reload = self._log.debug if self._is_beside_worker else self._log.info
        log_reload(
            "catalogue_reloaded",
            models=len(found),
            added=truncate_names(changes.added),
            removed=truncate_names(changes.removed),
            changed=truncate_names(changes.changed),
        )

    def distribute(self, entries: Sequence[ConfigEntry]) -> None:
        """Add the models and groups of the cluster's database, in place of the previous ones."""
        self.file.distribute(entries)
        found, changes = self.file.read()
        self.file.apply(found)
        if changes:
            self._notify()

    def _notify(self) -> None:
        self._scheduled = _with_keep_warm(self.file.catalogue)
        self._min_replicas = self._current_min_replicas()
        self._on_change(CatalogueChanged(self.models))


def _with_keep_warm(catalogue: Catalogue) -> tuple[ModelSpec, ...]:
    return tuple(spec for spec in catalogue if spec.copies.keep_warm)
