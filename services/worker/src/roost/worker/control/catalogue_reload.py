"""Reload the model catalogue (models.toml) at run time, apply it to loaded models and report it to schedulers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from roost.cluster.errors import EngineFailed, ModelInUse
from roost.service.catalogue_file import CatalogueFile, truncate_names
from roost.service.process.startup import CannotStart
from roost.service.telemetry.logs import get_logger
from roost.worker.core.cache.residency import Cause
from roost.worker.execution.runtime import Runtime

log = get_logger()


class CatalogueReload:
    """A callable that reloads the model catalogue and clears recorded model failures. An invalid file is logged and changes nothing."""

    def __init__(
        self, file: CatalogueFile, runtime: Runtime, on_applied: Callable[[], None], on_outdated: Callable[[str], None] = lambda _: None
    ) -> None:
        self._on_applied = on_applied
        self._on_outdated = on_outdated
        self._reloading = asyncio.Lock()
        self._file = file
        self._runtime = runtime

    def is_due(self) -> bool:
        """Return whether the model configuration file has changed since it was last read, or a removed model has finished its requests."""
        core = self._runtime.core
        if retired := self._file.catalogue.retired:
            in_use = {each.name for each in (*core.cache.resident, *core.cache.waiting) if each.is_in_use} | core.tiers.fetches.keys()
            if retired - in_use:
                self._file.distribute()
        return self._file.has_changed()

    async def __call__(self) -> None:
        """Reload models.toml, and unload the idle models that were changed or removed. Running requests finish as they began."""
        async with self._reloading:
            await self._reload()

    async def _reload(self) -> None:
        try:
            found, changes = self._file.read()
        except CannotStart as error:
            log.error("catalogue_not_reloaded", why=str(error))  # noqa: TRY400  # a config error needs no traceback
            return
        busy = [
            name
            for name in changes.outdated
            if not await self._try_unload(name, Cause("removed" if name in changes.removed else "changed"))
        ]
        self._file.apply(found, keep=self._resident(changes.removed))
        for name in set(busy).difference(changes.removed):
            self._on_outdated(name)
        self._runtime.clear_failures()
        self._on_applied()
        log.info(
            "catalogue_reloaded",
            models=len(found),
            added=truncate_names(changes.added),
            removed=truncate_names(changes.removed),
            changed=truncate_names(changes.changed),
            busy=truncate_names(busy),
        )

    async def _try_unload(self, name: str, cause: Cause) -> bool:
        try:
            await self._runtime.unload(name, cause=cause)
        except (ModelInUse, EngineFailed):
            return False
        return True

    def _resident(self, names: Iterable[str]) -> list[str]:
        cache = self._runtime.core.cache
        held = {residency.name for residency in (*cache.resident, *cache.waiting)} | self._runtime.core.tiers.fetches.keys()
        return [name for name in names if name in held]
