"""Validate names, and suggest known names for a mistyped one."""

import difflib
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from unicodedata import normalize

from roost.cluster.errors import InvalidField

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
