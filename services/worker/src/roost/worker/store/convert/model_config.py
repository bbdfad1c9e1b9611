"""What authors write of a model in JSON, read as the numbers it must be. Pure."""

from __future__ import annotations

import json

from roost.cluster.json_tables import Table


class UnsupportedModel(Exception):
    """No GGUF file can be made here of what its authors published. The text goes on after "it"."""


def table_of(text: str, name: str) -> Table:
    """What the file of that name says. Raises Unfit."""
    try:
        found = json.loads(text)
    except ValueError as error:
        raise UnsupportedModel(f"has a {name} that is no JSON: {error}") from error
    if not isinstance(found, dict):
        raise UnsupportedModel(f"has a {name} that is no table")
    return found


def whole(of: Table, key: str, default: int | None = None) -> int:
    """A positive whole number. Raises Unfit where there is another thing, or nothing and no default."""
    value = of.get(key)
    if value is None and default is not None:
        return default
    if not isinstance(value, int) or value < 1:
        raise UnsupportedModel(f"has {key} = {value!r:.80}, where a number from 1 must be")
    return value


def number(of: Table, key: str, default: float) -> float:
    """A positive number. Raises Unfit where there is another thing."""
    value = of.get(key, default)
    if not isinstance(value, int | float) or value <= 0:
        raise UnsupportedModel(f"has {key} = {value!r:.80}, where a number above 0 must be")
    return float(value)
