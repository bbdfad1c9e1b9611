"""Add or remove a model in the text of a model catalogue (models.toml), preserving comments and formatting."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import tomlkit
from tomlkit.exceptions import ParseError, TOMLKitError
from tomlkit.items import Table

from roost.cluster.catalogue import Catalogue, CatalogueError, parse_catalogue
from roost.cluster.errors import InvalidField, UnknownModel
from roost.cluster.names import spelled
from roost.cluster.setting_names import setting_name

# A zero-byte catalogue is rejected as truncated, so one without models keeps this comment.
NO_MODELS: Final = "# Model catalogue: one entry per served model.\n"


def with_models(text: str, origin: str, entries: Mapping[str, Mapping[str, object]], section: str = "models") -> str:
    """Return the text of models.toml with `entries` (settings by model name) appended. Raises InvalidField if the result is invalid."""
    known = catalogue_of(text, origin)
    for name in entries:
        if name in known:
            raise InvalidField("name", f"{name!r} is already listed in {origin}; remove it first, or edit it there")
    added = entries_text(entries, section)
    whole = f"{text.rstrip()}\n\n{added}" if text.strip() else added
    catalogue_of(whole, origin)
    return whole


def entries_text(entries: Mapping[str, Mapping[str, object]], section: str = "models") -> str:
    """Format model settings, keyed by model name, as TOML tables for models.toml."""
    return "\n".join(tomlkit.dumps({section: {name: entry}}) for name, entry in entries.items())


def listed_name(catalogue: Catalogue, name: str) -> str:
    """Return the model that a file defines under a name or alias, or "". Raises InvalidField for a variant."""
    owners = {each: spec.name for spec in catalogue for each in (spec.name, *spec.other_names)}
    name = spelled(name, owners)
    if name in owners and catalogue.get(name).variant(name) is not None:
        raise InvalidField("name", f"{name!r} is a variant of {owners[name]}; delete its table from the file, or remove that model")
    return owners.get(name, "")


def without_model(text: str, origin: str, name: str) -> str:
    """Return the text of models.toml without one model. Raises UnknownModel, or InvalidField if other models are based on it."""
    known = catalogue_of(text, origin)
    if name not in known.overrides:
        name = listed_name(known, name) or known.get(name).name
    try:
        document = tomlkit.parse(text)
        models = document["models"]
        if not isinstance(models, Table | dict):
            raise UnknownModel(name, ())
        del models[name]
        remaining = _restore_following_comments(text, tomlkit.dumps(document)) or NO_MODELS
    except TOMLKitError as error:
        raise InvalidField("name", f"{name!r} cannot be removed from {origin}; edit the file by hand: {error}") from error
    catalogue_of(remaining, origin)
    return remaining


def without_aliases(text: str, origin: str, model: str, aliases: Sequence[str]) -> str:
    """Return the text of models.toml without some of a model's aliases. Raises InvalidField."""
    try:
        document = tomlkit.parse(text)
        entry: Any = document["models"]
        listed = entry[model]["aliases"]
        for alias in aliases:
            listed.remove(alias)
    except (TOMLKitError, KeyError, ValueError, AttributeError) as error:
        raise InvalidField("name", f"{aliases[0]!r} is an alias of {model} that cannot be removed here; edit {origin} by hand") from error
    remaining = tomlkit.dumps(document)
    catalogue_of(remaining, origin)
    return remaining


def _restore_following_comments(text: str, remaining: str) -> str:
    """Put back the comments that tomlkit wrongly deletes when it removes a TOML table: those that introduce the next table.

    `text` is the file before the removal, and `remaining` is the file after it.
    """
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


def build_entry(
    source: str, aliases: Iterable[str], settings: Iterable[str], *, preset: str = "", words: Sequence[str] = ()
) -> dict[str, object]:
    """Build a models.toml entry from the options of `roost models add`. Raises InvalidField.

    - `settings`: KEY=VALUE strings, such as limits.context_tokens=8192.
    - `preset`: the name of a predefined model server, such as vllm.
    - `words`: the model server's command line. With a preset, these are extra arguments.
    """
    if not (source or preset or words):
        raise InvalidField(
            "source", "is missing; give --source, --preset, or a server's command after --. To change a model, use `roost models set`"
        )
    given = {"preset": preset, "source": source, "args" if preset else "command": list(words)}
    entry: dict[str, object] = {key: value for key, value in given.items() if value}
    if aliases := list(aliases):
        entry["aliases"] = aliases
    apply_settings(entry, settings)
    return entry


def apply_settings(entry: dict[str, object], settings: Iterable[str], *, removes_empty: bool = False) -> None:
    """Set KEY=VALUE strings in an entry. With `removes_empty`, KEY= removes the key. Raises InvalidField."""
    for setting in settings:
        key, equals, value = setting.partition("=")
        *tables, last = _path_of(key)
        if not equals or not all((*tables, last)):
            raise InvalidField("set", f"must be KEY=VALUE, such as limits.context_tokens=8192 (got {setting!r:.80})")
        table = entry
        for each in tables:
            inner = table.setdefault(each, {})
            if not isinstance(inner, dict):
                raise InvalidField("set", f"{key!r} cannot be set: {each!r} already has a value and is not a table")
            table = inner
        if "env" not in tables and tables[:1] not in (["variants"], ["request"]):
            table.update({setting_name(each): table.pop(each) for each in list(table) if setting_name(each) == last})
        if value.strip() or not removes_empty:
            table[last] = _parse_value(value.strip())
        elif table.pop(last, None) is None:
            raise InvalidField(
                "set", f"{key!r} is not set, so it cannot be removed; a value that came with a found model can only be replaced"
            )


def _path_of(key: str) -> list[str]:
    """Split a dotted key into the documented names. The names of variables, variants and a request's fields keep their spelling."""
    parts = key.strip().split(".")
    names = [setting_name(part) for part in parts]
    if names[0] == "variants":
        return [names[0], *parts[1:2], *names[2:3], *parts[3:]]
    return [*names[:2], *parts[2:]] if names[:2] == ["options", "env"] or names[0] == "request" else names


def _parse_value(text: str) -> object:
    """Parse a TOML value; treat anything else as a plain string, which the setting's own parser reads."""
    if re.fullmatch(r"[1-9][0-9]{0,2}\.000|[0-9]{4}-[0-9]{2}-.*", text):  # TOML would read 1.000 as 1, and JSON has no dates
        return text
    try:
        return tomlkit.value(text).unwrap()
    except ParseError, ValueError:
        return text


def catalogue_of(text: str, origin: str) -> Catalogue:
    """Parse the text of a model catalogue (models.toml). Raises InvalidField."""
    try:
        return parse_catalogue(text, origin)
    except CatalogueError as error:
        raise InvalidField("models", str(error)) from error
