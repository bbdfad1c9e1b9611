"""Small helpers for values: a decorator for immutable classes on hot paths, field copying, and access to JSON of unknown shape."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, cast, dataclass_transform

Table = Mapping[str, object]


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value[T](cls: type[T]) -> type[T]:
    """Make a slotted, hashable dataclass whose immutability is enforced only by the type checker.

    `frozen=True` makes constructing a 21-field value 5 times slower, and every report constructs several.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)


def copy_as[T](kind: type[T], source: object, /, **given: object) -> T:
    """Build an instance of the dataclass `kind` from the keyword arguments, copying other fields from `source`. Not for hot paths."""
    return kind(**{each.name: getattr(source, each.name) for each in fields(cast("Any", kind)) if each.name not in given}, **given)


def attributes(source: object, *names: str) -> dict[str, Any]:
    """Return the named attributes of `source`, in the given order."""
    return {name: getattr(source, name) for name in names}


def table(value: object) -> Table:
    """Return the value if it is a JSON object, else an empty one."""
    return value if isinstance(value, dict) else {}


def array(value: object) -> list[Any]:
    """Return the value if it is a JSON array, else an empty one."""
    return value if isinstance(value, list) else []
