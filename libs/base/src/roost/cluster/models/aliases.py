"""Other names of models: the one rule by which a name that somebody asks for means a model."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Final, Literal, Protocol
from unicodedata import normalize

_FORMS: Final[tuple[Literal["NFC", "NFD"], ...]] = ("NFC", "NFD")


class Aliased(Protocol):
    """What has a name of its own and maybe others."""

    @property
    def name(self) -> str: ...

    @property
    def aliases(self) -> tuple[str, ...]: ...


def names_by_alias(models: Iterable[Aliased]) -> dict[str, str]:
    """The model that each alias means. Where catalogues differ and several claim one, the first by name has it.

    An accent is a character of its own or a part of its letter, by who wrote the name: it looks the same, and means the same.
    """
    found: dict[str, str] = {}
    for model in models:
        if model.aliases or not model.name.isascii():  # nearly none
            for alias in (*model.aliases, *_written_otherwise(model)):
                found[alias] = min(found.get(alias, model.name), model.name)
    return found


def _written_otherwise(model: Aliased) -> set[str]:
    names = [name for name in (model.name, *model.aliases) if not name.isascii()]
    return {normalize(form, name) for name in names for form in _FORMS} - {model.name, *model.aliases}


def meant(name: str, known: Container[str], aliases: Mapping[str, str]) -> str:
    """The model's own name. A name that is some model's own is never an alias; one that nobody knows stays as it is."""
    return name if name in known else aliases.get(name, name)
