"""Decide which models a listing shows to a user. The others still answer by name."""

from collections.abc import Iterable, Sequence
from typing import Protocol

from roost.cluster.worker_state import CatalogueModel


class KnownModel(Protocol):
    """A model, and the workers that have it loaded."""

    @property
    def model(self) -> CatalogueModel: ...

    @property
    def ready_on(self) -> tuple[str, ...]: ...


def runnable[T: KnownModel](models: Sequence[T]) -> list[T]:
    """Leave out the models that no worker can run."""
    return [each for each in models if each.ready_on or not each.model.cannot_run]


def listed[T: KnownModel](models: Sequence[T]) -> list[T]:
    """Leave out the models that no worker can run and, once the user has models, the built-in ones. A loaded model is always shown."""
    usable = runnable(models)
    has_own = any(each.model.engine and not each.model.is_builtin and each.model.group is None for each in usable)
    return [each for each in usable if each.ready_on or not each.model.is_builtin] if has_own else usable


def shown_names(model: CatalogueModel) -> list[str]:
    """Return a model's name, and the aliases that an operator has chosen. Roost's own spellings of a name are left out."""
    if model.is_found:
        return [model.name, *(alias for alias in model.aliases if alias in model.chosen_aliases)]
    pulled = [alias.removeprefix("hf:") for alias in model.aliases if alias.startswith("hf:")]
    spellings = {f"{prefix}{name}" for name in (model.name, *pulled) for prefix in ("", "hf:", "hf.co/")}
    names = (model.name, *model.aliases)
    return [model.name, *(alias for alias in model.aliases if alias not in spellings and f"{alias}:latest" not in names)]


def owners_of(models: Iterable[KnownModel]) -> dict[str, str]:
    """Map every name and alias to its model's name."""
    return {name: each.model.name for each in models for name in (*each.model.aliases, each.model.name)}
