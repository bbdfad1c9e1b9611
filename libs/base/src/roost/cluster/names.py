"""Validate names, resolve models' aliases, and suggest known names for a mistyped one."""

import difflib
import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from typing import Final, Literal, NamedTuple, Protocol
from unicodedata import normalize

from roost.cluster.errors import InvalidField
from roost.cluster.models.sources import hub_source

MAX_NAMED_VICTIMS = 16  # per load; the worker chooses any further evictions
MAX_MODEL_NAME = 128
MAX_ALIASES = 32  # per model; each one is compared and reported with it
MAX_WORKER_NAME = 64
MAX_REQUEST_ID = 128
NEAREST_NAMES = 3
MAX_COMPARED_NAMES = 250  # keeps a suggestion to a few milliseconds of the event loop
NAME_CACHE_SIZE = 16_384  # cache of valid names; reports repeat them, and a lookup is 4 times faster than a check
PRIORITIES = 10  # 0 (default, lowest) to 9 (highest)
BACKGROUND = -1  # the rank of background work, below every priority

_CONTROL_CHARACTERS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")  # the last 2 ranges reorder text
_WORKER_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{MAX_WORKER_NAME}}}")
_FORMS: Final[tuple[Literal["NFC", "NFD"], ...]] = ("NFC", "NFD")


def printable(text: str) -> str:
    """Make untrusted text safe for a terminal by replacing control characters, except newlines and tabs."""
    return _CONTROL_CHARACTERS.sub("\ufffd", text)


def check_model_name(name: str, field: str = "model") -> str:
    """Return `name` if it is a valid model name. Raises InvalidField."""
    if not name:
        raise InvalidField(field, "is empty; give the name of a model")
    if len(name) > MAX_MODEL_NAME:
        raise InvalidField(field, f"has {len(name)} characters; at most {MAX_MODEL_NAME} are allowed")
    if not name.isprintable():
        raise InvalidField(field, "has characters that cannot be printed")
    return name


def check_aliases(aliases: Sequence[str], field: str = "aliases") -> None:
    """Raise InvalidField if there are too many aliases, or one is not a valid model name."""
    if len(aliases) > MAX_ALIASES:
        raise InvalidField(field, f"has {len(aliases)} entries; at most {MAX_ALIASES} are allowed")
    for alias in aliases:
        check_model_name(alias, field)


@lru_cache(NAME_CACHE_SIZE)
def check_worker_name(name: str, field: str = "node_id") -> str:
    """Return `name` if it is a valid worker name. Raises InvalidField."""
    if not _WORKER_NAME.fullmatch(name):
        raise InvalidField(field, f"must be 1-{MAX_WORKER_NAME} of A-Z a-z 0-9 . _ - (got {name[:80]!r})")
    return name


def check_request_id(request_id: str, field: str = "request_id") -> str:
    """Return `request_id` if it is printable and not too long. Raises InvalidField."""
    if len(request_id) > MAX_REQUEST_ID:
        raise InvalidField(field, f"has {len(request_id)} characters; at most {MAX_REQUEST_ID} are allowed")
    if not request_id.isprintable():
        raise InvalidField(field, "has characters that cannot be printed")
    return request_id


def check_priority(priority: int, field: str = "priority") -> int:
    """Return `priority` if it is 0-9. Raises InvalidField."""
    if not 0 <= priority < PRIORITIES:
        raise InvalidField(field, f"must be 0-9, where 9 is served first (got {priority})")
    return priority


def nearest_names(name: str, known: Iterable[str], *, min_similarity: float = 0.5) -> tuple[str, ...]:
    """Return up to 3 known names that are most similar to `name`, best first.

    Among many names, only those with the same prefix are compared. An overlong name matches nothing.
    """
    if len(name) > MAX_MODEL_NAME:
        return ()
    compared = islice(_worth_comparing(name, list(known)), MAX_COMPARED_NAMES)
    by_folded = {_folded(candidate): candidate for candidate in sorted(compared)}
    matches = difflib.get_close_matches(_folded(name), by_folded, n=NEAREST_NAMES, cutoff=min_similarity)
    return tuple(by_folded[match] for match in matches)


def _folded(name: str) -> str:
    """Normalize case and Unicode form for comparison."""
    return normalize("NFC", name.casefold())


def _worth_comparing(name: str, known: list[str]) -> Iterator[str]:
    if len(known) <= MAX_COMPARED_NAMES:
        yield from known
        return
    folded = name.casefold()
    for length in (4, 1):
        prefix = folded[:length]
        alike = [candidate for candidate in known if candidate.casefold().startswith(prefix)]
        if alike:
            yield from alike
            return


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
