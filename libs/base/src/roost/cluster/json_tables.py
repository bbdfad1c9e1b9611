"""Safe access to JSON of unknown shape."""

from __future__ import annotations

from collections.abc import Mapping

Table = Mapping[str, object]


def table(value: object) -> Table:
    """Return the value if it is a JSON object, else an empty one."""
    return value if isinstance(value, dict) else {}
