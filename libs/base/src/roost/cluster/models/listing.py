"""Decide which models a listing shows to a user. The others still answer by name."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, TypeVar

from roost.cluster.worker_state import CatalogueModel


class KnownModel(Protocol):
    """A model, and the workers that have it loaded."""

    @property
    def model(self) -> CatalogueModel: ...

    @property
    def ready_on(self) -> tuple[str, ...]: ...


T = TypeVar("T", bound=KnownModel)


def listed(models: Sequence[T]) -> list[T]:
    """Leave out the models that no worker can run and, once the user has models, the built-in ones. A loaded model is always shown."""
    usable = [each for each in models if each.ready_on or not each.model.cannot_run]
    has_own = any(each.model.engine and not each.model.is_builtin and each.model.group is None for each in usable)
    return [each for each in usable if each.ready_on or not each.model.is_builtin] if has_own else usable


def shown_names(model: CatalogueModel) -> list[str]:
    """Return a model's name and aliases, without those that only spell another of them differently."""
    names = (model.name, *model.aliases)
    return [
        name
        for name in names
        if not (name.startswith("hf:") and name[3:] in names) and (name == model.name or f"{name}:latest" not in names)
    ]
