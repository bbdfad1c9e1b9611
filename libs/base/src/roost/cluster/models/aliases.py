"""Resolve model aliases to canonical names."""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final, Literal, NamedTuple, Protocol
from unicodedata import normalize

from roost.cluster.models.sources import hub_source

_FORMS: Final[tuple[Literal["NFC", "NFD"], ...]] = ("NFC", "NFD")


class Aliased(Protocol):
    """A model with a canonical name and optional aliases."""

    @property
    def name(self) -> str: ...

    @property
    def aliases(self) -> tuple[str, ...]: ...


class ModelNames(NamedTuple):
    """A model's name, and all other names that lead to it."""

    name: str
    aliases: tuple[str, ...]


def names_by_alias(models: Iterable[Aliased]) -> dict[str, str]:
    """Map each alias to its model's name. If several models claim an alias, the alphabetically first one wins.

    The NFC and NFD forms of non-ASCII names count as aliases, because they look identical.
    """
    found: dict[str, str] = {}
    for model in models:
        if model.aliases or not model.name.isascii():  # rare
            for alias in (*model.aliases, *_unicode_variants(model)):
                found[alias] = min(found.get(alias, model.name), model.name)
    return found


def _unicode_variants(model: Aliased) -> set[str]:
    names = [name for name in (model.name, *model.aliases) if not name.isascii()]
    return {normalize(form, name) for name in names for form in _FORMS} - {model.name, *model.aliases}


def canonical_name(name: str, known: Container[str], aliases: Mapping[str, str]) -> str:
    """Return the canonical name for an alias. A known model name takes precedence, and an unknown name is returned unchanged."""
    return name if name in known else aliases.get(name, name)


def spelled(name: str, owners: Mapping[str, str]) -> str:
    """Return the known name that differs from `name` only in case, if that leads to just one model, or else `name`.

    `owners` maps each known name to its model.
    """
    if name in owners:
        return name
    folded = name.casefold()
    matches = [each for each in owners if each.casefold() == folded]
    return matches[0] if len({owners[each] for each in matches}) == 1 else name


def aliases_meant(given: str, model: str, aliases: Sequence[str]) -> list[str]:
    """Return the aliases that are spellings of a name that a user gave. Return [] if that is a spelling of the model's own name."""
    if given == model:
        return []
    if _plain(given) != _plain(model):
        return [alias for alias in aliases if _plain(alias) == _plain(given)]
    was_chosen = given in aliases and not given.startswith(("hf:", "hf.co/"))  # a pull adds those spellings by itself
    return [given] if was_chosen else []


def _plain(name: str) -> str:
    """Return a name without what its spellings differ in: the case, the hub's prefix and Ollama's default tag."""
    return (hub_source(name) or name).removeprefix("hf:").removesuffix(":latest").casefold()
