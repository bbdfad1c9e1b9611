"""Add or remove a model in a catalogue's TOML text, preserving comments and formatting. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import tomlkit
from tomlkit.exceptions import ParseError, TOMLKitError
from tomlkit.items import Table

from roost.cluster.catalogue import Catalogue, CatalogueError, parse_catalogue
from roost.cluster.errors import InvalidField, UnknownModel

# A zero-byte catalogue is rejected as truncated, so one without models keeps this comment.
NO_MODELS: Final = "# Model catalogue: one entry per served model.\n"


def with_model(text: str, origin: str, name: str, entry: Mapping[str, object]) -> str:
    """Return the catalogue text with an entry appended. Raises InvalidField, naming `origin` and the line, if it is invalid."""
    if name in _parse(text, origin).names:
        raise InvalidField("name", f"{name!r} is already listed in {origin}; remove it first, or edit it there")
    added = tomlkit.dumps({"models": {name: entry}})
    whole = f"{text.rstrip()}\n\n{added}" if text.strip() else added
    _parse(whole, origin)
    return whole


def without_model(text: str, origin: str, name: str) -> str:
    """Return the catalogue text without a model. Raises UnknownModel, or InvalidField if other models derive from it."""
    known = _parse(text, origin)
    name = known.get(name).name
    try:
        document = tomlkit.parse(text)
        models = document["models"]
        if not isinstance(models, Table | dict):
            raise UnknownModel(name, ())
        del models[name]
        remaining = _restore_following_comments(text, tomlkit.dumps(document)) or NO_MODELS
    except TOMLKitError as error:
        raise InvalidField("name", f"{name!r} cannot be removed from {origin}; edit the file by hand: {error}") from error
    _parse(remaining, origin)
    return remaining


def _restore_following_comments(text: str, remaining: str) -> str:
    """Restore comments that were deleted with an entry but follow a blank line, and so describe the next entry."""
    lines, kept = text.splitlines(keepends=True), remaining.splitlines(keepends=True)
    begin = next((at for at, (one, other) in enumerate(zip(lines, kept, strict=False)) if one != other), len(kept))
    end = len(lines) - (len(kept) - begin)
    if lines[end:] != kept[begin:]:
        return remaining  # the entry was not contiguous
    removed = lines[begin:end]
    while removed and (not removed[-1].strip() or removed[-1].startswith("#")):
        removed.pop()
    following = lines[begin + len(removed) : end]
    while following and following[0].strip():
        following.pop(0)
    return "".join((*lines[:begin], *following[1:], *kept[begin:]))


def build_entry(source: str, aliases: Iterable[str], settings: Iterable[str]) -> dict[str, object]:
    """Build a catalogue entry from command-line values. `settings` are KEY=VALUE, with dotted keys for nesting. Raises InvalidField."""
    entry: dict[str, object] = {"source": source}
    if aliases := list(aliases):
        entry["aliases"] = aliases
    for setting in settings:
        key, equals, value = setting.partition("=")
        *tables, last = key.strip().split(".")
        if not equals or not all((*tables, last)):
            raise InvalidField("set", f"must be KEY=VALUE, such as limits.context_tokens=8192 (got {setting!r:.80})")
        table = entry
        for each in tables:
            inner = table.setdefault(each, {})
            if not isinstance(inner, dict):
                raise InvalidField("set", f"{key!r} cannot be set: {each!r} already has a value and is not a table")
            table = inner
        table[last] = _parse_value(value.strip())
    return entry


def _parse_value(text: str) -> object:
    """Parse a TOML value; treat anything else as a plain string."""
    try:
        return tomlkit.value(text).unwrap()
    except (ParseError, ValueError):
        return text


def _parse(text: str, origin: str) -> Catalogue:
    try:
        return parse_catalogue(text, origin)
    except CatalogueError as error:
        raise InvalidField("models", str(error)) from error
