"""A decorator for immutable value classes on hot paths."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def value(cls: type[T]) -> type[T]:
    """Make a slotted, hashable dataclass whose immutability is enforced only by the type checker.

    `frozen=True` makes constructing a 21-field value 5 times slower, and every report constructs several.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
