"""Keep a working model up while its entry changes. No IO but that of `ModelRecipes`.

A change that needs a restart is WAITING until the worker begins it, and meanwhile the working entry stays in effect. It is then ON_TRIAL
until a load succeeds. If that load fails, the change has FAILED, and the working entry is in effect again.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass

from roost.cluster.model_spec import ModelSpec
from roost.cluster.models.differences import differences, with_live_settings
from roost.infra.telemetry.logs import get_logger
from roost.worker.recipes.model_recipes import ModelRecipes
from roost.worker.recipes.recipe import ModelRecipe

log = get_logger()


class ChangeStage(enum.Enum):
    """How far a change has come."""

    WAITING = "waiting"
    PREPARING = "preparing"  # it has begun, but its files are not there yet
    ON_TRIAL = "on trial"
    FAILED = "failed"


@dataclass(slots=True)
class EntryChange:
    """A change from the entry that has last `worked` to the `wanted` one. `error` says why it has failed.

    `is_proven` is false while the model's load with `worked` has not ended.
    """

    worked: ModelSpec
    wanted: ModelSpec
    is_proven: bool
    stage: ChangeStage = ChangeStage.WAITING
    error: str = ""


class EntryChanges:
    """Decides which entry of each model is in effect in `recipes`. `pending` has the changes that have not succeeded yet, by model."""

    def __init__(self, recipes: ModelRecipes) -> None:
        self.pending: dict[str, EntryChange] = {}
        self._recipes = recipes
        self._watchers: list[Callable[[], None]] = []

    def watch(self, watcher: Callable[[], None]) -> None:
        """Call `watcher` whenever a pending change gets further, ends or fails."""
        self._watchers.append(watcher)

    def offer(self, entry: ModelSpec, *, is_ready: bool, is_loading: bool) -> None:
        """Take a new or changed entry. Unless the model is ready, is loading or has a pending change, there is nothing to keep up."""
        name, recipes = entry.name, self._recipes
        before, running = self.pending.pop(name, None), recipes.running_of(name)
        if before is not None:
            worked = before.worked
        elif running is not None and is_ready:
            worked = running.entry
        elif running is not None and is_loading:  # the load may yet succeed, and its requests must not fail for the change
            worked = recipes[name].entry  # not the load's own entry, which may have been undone
        else:
            worked = entry
        if not differences(worked, entry):
            recipes.set_entry(entry)
            return
        change = self.pending[name] = EntryChange(
            with_live_settings(worked, entry), entry, is_ready if before is None else before.is_proven
        )
        if before is not None and not differences(before.wanted, entry):
            change.stage, change.error = before.stage, before.error
        elif before is not None and before.stage in (ChangeStage.PREPARING, ChangeStage.ON_TRIAL):
            change.stage = ChangeStage.PREPARING
        recipes.set_entry(with_live_settings(recipes[name].entry, entry))

    def withdraw(self, name: str) -> None:
        """Forget the change of a model that was removed, or that the worker now refuses. Its requests finish on the working entry."""
        change = self.pending.pop(name, None)
        if change is not None and change.is_proven and differences(self._recipes[name].entry, change.worked):
            self._recipes.set_entry(change.worked)

    def advance(self, name: str, stage: ChangeStage, error: str = "") -> None:
        """Move a pending change to `stage`, and put the entry for that stage into effect."""
        change = self.pending[name]
        change.stage, change.error = stage, error
        if stage is ChangeStage.FAILED:
            log.error("model_change_failed", model=name, why=error, fix="it keeps its previous settings; correct or undo the change")
        entry = change.wanted if stage is ChangeStage.ON_TRIAL else change.worked
        if stage is not ChangeStage.PREPARING and differences(self._recipes[name].entry, entry):
            self._recipes.set_entry(entry)
        self._notify()

    def complete(self, name: str) -> None:
        """Put a change into effect without a trial, because the model is not in memory."""
        self._recipes.set_entry(self.pending.pop(name).wanted)
        self._notify()

    def load_began(self, recipe: ModelRecipe) -> None:
        """Report that a model's load has begun."""
        if recipe.entry.name in self.pending:
            self._notify()

    def load_succeeded(self, recipe: ModelRecipe) -> None:
        """Record that a model works with this recipe."""
        if (change := self.pending.get(recipe.entry.name)) is None:
            return
        if differences(recipe.entry, change.wanted):
            change.worked, change.is_proven = with_live_settings(recipe.entry, change.wanted), True
        else:
            self.complete(recipe.entry.name)

    def load_failed(self, entry: ModelSpec, error: str) -> None:
        """Record that a model did not load with this entry, and return to the one that has worked."""
        if (change := self.pending.get(entry.name)) is None:
            return
        if not differences(entry, change.worked):
            if not change.is_proven:  # the change may well be its repair
                self.complete(entry.name)
        elif not differences(entry, change.wanted):
            self.advance(entry.name, ChangeStage.FAILED, error)
        elif not differences(entry, self._recipes[entry.name].entry):  # it was of a change that a later one has overtaken
            self._recipes.set_entry(change.worked)

    def _notify(self) -> None:
        for watcher in self._watchers:
            watcher()
