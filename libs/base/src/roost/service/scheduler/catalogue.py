"""A decider's own catalogue while it runs: what was changed is read again, and told to the decider, as is what holds only at some hours."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from roost.cluster.worker_state import CatalogueModel
from roost.placement.inputs import CatalogueChanged
from roost.service.catalogue_file import CatalogueFile, shown
from roost.service.process.startup import CannotStart
from roost.service.telemetry.logs import Logger


class SchedulerCatalogue:
    """Calling it reads the file again. A file with a mistake is told in the log and changes nothing.

    State: the file, and how many copies were last said to be the least of each model that is kept at some hours.
    """

    def __init__(self, path: Path | None, variable: str, *, log: Logger, wall: Callable[[], float] = time.time) -> None:
        """`path` None is the catalogue that ships; `variable` is named where the file cannot be read; `wall` gives seconds since 1970.

        Raises CannotStart.
        """
        self._wall = wall
        self._file = CatalogueFile(path, variable)
        self._log = log
        self.hear: Callable[[CatalogueChanged], object] | None = None  # whoever decides, once there is somebody
        self._least = self._least_now()
        self._is_changed = False

    @property
    def models(self) -> tuple[CatalogueModel, ...]:
        """What it says of models, as it was last read whole."""
        return tuple(self._file.catalogue.catalogue_models(self._wall()))

    def _least_now(self) -> tuple[int, ...]:
        wall_s = self._wall()
        return tuple(spec.copies.at_least_at(wall_s) for spec in self._file.timed)

    def is_due(self) -> bool:
        """Whether the file was changed since, or other hours have begun."""
        self._is_changed = self._file.is_changed()
        return self._is_changed or self._least_now() != self._least

    async def __call__(self) -> None:
        if not self._is_changed and self._least_now() != self._least:
            self._tell()
            return
        try:
            found, changes = self._file.read()
        except CannotStart as error:
            self._log.error("catalogue_not_reloaded", why=str(error))
            return
        self._file.take_over(found)
        if changes:
            self._tell()
        self._log.info(
            "catalogue_reloaded",
            models=len(found),
            added=shown(changes.added),
            removed=shown(changes.removed),
            changed=shown(changes.changed),
        )

    def _tell(self) -> None:
        self._least = self._least_now()
        if self.hear is not None:
            self.hear(CatalogueChanged(self.models))
