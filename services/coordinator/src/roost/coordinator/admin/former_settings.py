"""Keep the values that a model's latest changes have replaced. A change to a model that is not loaded may fail only much later."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.models.overrides import flattened
from roost.cluster.values import Table
from roost.service.versioned_rows import VersionedRows

KEPT_CHANGES: Final = 5  # of each model


class Replaced(NamedTuple):
    """The Unix time of a change, and what its settings were before, by dotted key. None was unset."""

    at: float
    settings: dict[str, object]


class FormerSettings:
    """Each model's latest changes, kept in `file`."""

    def __init__(self, file: Path | None) -> None:
        self._rows = VersionedRows(file)
        self._by_model: dict[str, list[Replaced]] = {}
        for row in self._rows.read():
            with suppress(ValueError, TypeError):
                name, at, settings = row
                self._by_model.setdefault(name, []).append(Replaced(float(at), dict(settings)))

    def of(self, name: str) -> list[Replaced]:
        """Return what a model's changes have replaced, latest first."""
        return self._by_model.get(name, [])

    async def record(self, name: str, before: Table, after: Table) -> None:
        """Record a change of a model's settings."""
        old, new = dict(flattened(before)), dict(flattened(after))
        if replaced := {".".join(key): old.get(key) for key in sorted(old | new) if old.get(key) != new.get(key)}:
            self._by_model[name] = [Replaced(time.time(), replaced), *self.of(name)][:KEPT_CHANGES]
            await self._save()

    async def forget(self, name: str) -> None:
        """Forget the changes of a model that was removed."""
        if self._by_model.pop(name, None):
            await self._save()

    async def _save(self) -> None:
        await self._rows.save((name, *each) for name, changes in self._by_model.items() for each in changes)
