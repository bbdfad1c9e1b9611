"""Keep the values that a model's latest changes have replaced. A change to a model that is not loaded may fail only much later."""

import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.values import Table
from roost.infra.versioned_rows import VersionedRows

KEPT_CHANGES: Final = 5  # of each model


class Replaced(NamedTuple):
    """The Unix time of a change, and what its settings were before, by dotted key. None was unset."""

    at: float
    settings: dict[str, object]


def replaced_values(before: Table, after: Table, prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield each dotted key whose value differs, with the earlier value. A table is given whole if a dotted key could not restore it."""
    for key in sorted({*before, *after}):
        old, new = before.get(key, {}), after.get(key, {})
        if old == new:
            continue
        if isinstance(old, dict) and isinstance(new, dict) and key != "variants" and not any("." in each for each in old | new):
            yield from replaced_values(old, new, f"{prefix}{key}.")
        else:
            yield prefix + key, before.get(key)


class FormerSettings:
    """Each model's latest changes, kept in `file`. It is read at each use, since replicated coordinators may share it."""

    def __init__(self, file: Path | None) -> None:
        self._rows = VersionedRows(file)

    def of(self, *names: str) -> list[Replaced]:
        """Return what the changes of these entries have replaced, latest first."""
        by_model = self._read()
        return sorted((each for name in set(names) for each in by_model.get(name, ())), key=lambda each: -each.at)

    async def record(self, name: str, before: Table, after: Table) -> None:
        """Record a change of a model's settings."""
        if replaced := dict(replaced_values(before, after)):
            by_model = self._read()
            await self._save(by_model | {name: [Replaced(time.time(), replaced), *by_model.get(name, ())][:KEPT_CHANGES]})

    async def forget(self, name: str) -> None:
        """Forget the changes of a model that was removed."""
        if (by_model := self._read()).pop(name, None):
            await self._save(by_model)

    def _read(self) -> dict[str, list[Replaced]]:
        by_model: dict[str, list[Replaced]] = {}
        for row in self._rows.read():
            with suppress(ValueError, TypeError):
                name, at, settings = row
                by_model.setdefault(name, []).append(Replaced(float(at), dict(settings)))
        return by_model

    async def _save(self, by_model: dict[str, list[Replaced]]) -> None:
        await self._rows.save((name, *each) for name, changes in by_model.items() for each in changes)
