"""What others write in JSON, of which nothing is known before it is looked at."""

from __future__ import annotations

from collections.abc import Mapping

Table = Mapping[str, object]


def table(value: object) -> Table:
    """The value where it is a table, else an empty one."""
    return value if isinstance(value, dict) else {}
