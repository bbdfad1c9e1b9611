"""Remember what a model's change has replaced in the database, until its workers have taken it on or one of them has failed."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from roost.cluster.config_entries import FAILED, MODEL, ConfigEntry
from roost.cluster.models.distribution import overrides_model
from roost.cluster.values import attributes
from roost.coordinator.admin.subscribers import WORKER, Subscribers
from roost.infra.versioned_rows import VersionedRows

_STORED: Final = ("kind", "name", "settings_json", "details_json", "updated_at", "updated_by")


@dataclass(frozen=True, slots=True)
class ChangeTrial:
    """A write to the entry `name` of `model`. `revision` is 0 if it has removed the entry, and `previous` is None if it has added it."""

    model: str
    name: str
    revision: int
    previous: ConfigEntry | None

    @property
    def which(self) -> tuple[str, str]:
        return MODEL, self.name


class ChangeTrials:
    """The writes whose outcome is still open. They are kept in `file`, since a download may outlast this process."""

    def __init__(self, subscribers: Subscribers, file: Path | None) -> None:
        self._subscribers = subscribers
        self._rows = VersionedRows(file)
        self._open: dict[str, ChangeTrial] = {}  # by entry
        self._has_begun = asyncio.Event()
        for row in self._rows.read():
            with suppress(ValueError, TypeError):
                model, name, revision, previous = row
                self._open[name] = ChangeTrial(model, name, revision, previous and ConfigEntry(**previous))

    def __bool__(self) -> bool:
        return bool(self._open)

    async def wait_for_any(self) -> None:
        """Return once a write's outcome is open."""
        while not self._open:
            self._has_begun.clear()
            await self._has_begun.wait()

    async def begin(self, trial: ChangeTrial) -> None:
        """Record a write. If it overtakes one that is still open, the entry before that one is the last that has worked."""
        earlier = self._open.get(trial.name)
        is_overtaking = earlier is not None and earlier.revision == (trial.previous.revision if trial.previous else 0)
        if earlier is not None and is_overtaking and not _has_defined(earlier, trial.previous):
            trial = replace(trial, previous=earlier.previous)
        self._open[trial.name] = trial
        self._has_begun.set()
        await self._save()

    async def end_succeeded(self) -> None:
        """Forget the writes that every worker has taken on."""
        workers = self._subscribers.connected(WORKER)
        if workers and not any(self._subscribers.is_behind(each) and not self._subscribers.is_refusing(each) for each in workers):
            changing = {model for worker in workers for model in worker.changes}
            await self.end([trial for trial in self._open.values() if trial.model not in changing])

    def failed(self) -> list[ChangeTrial]:
        """Return the writes with which a worker could not load their model."""
        current = [each for each in self._subscribers.connected(WORKER) if not self._subscribers.is_behind(each)]
        failures = ((worker, model) for worker in current for model, change in worker.changes.items() if change.stage == FAILED)
        models = {model for worker, model in failures if model not in worker.digests}  # otherwise it has tried an entry of its own file
        return [trial for trial in self._open.values() if trial.model in models]

    async def end(self, trials: list[ChangeTrial]) -> None:
        """Forget these writes, unless later ones have overtaken them."""
        if trials:
            self._open = {name: trial for name, trial in self._open.items() if trial not in trials}
            await self._save()

    async def _save(self) -> None:
        await self._rows.save(map(_row_of, self._open.values()))


def _has_defined(trial: ChangeTrial, written: ConfigEntry | None) -> bool:
    """Return whether a write has added a model. Undoing a later change must not remove it."""
    return trial.previous is None and written is not None and not overrides_model(written)


def _row_of(trial: ChangeTrial) -> tuple[object, ...]:
    return trial.model, trial.name, trial.revision, trial.previous and attributes(trial.previous, *_STORED)
