"""Type annotations for the parts of `sortedcontainers.SortedList` that the scheduler uses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Protocol, TypeVar, cast

from sortedcontainers import SortedList

T = TypeVar("T")


class Ordered(Protocol[T]):
    """A sorted multiset with O(log n) insertion, removal and search."""

    def add(self, value: T) -> None: ...
    def remove(self, value: T) -> None: ...
    def pop(self, index: int = -1) -> T: ...
    def bisect_right(self, value: T) -> int: ...
    def irange(self, minimum: T | None = None, maximum: T | None = None, inclusive: tuple[bool, bool] = (True, True)) -> Iterator[T]: ...
    def __getitem__(self, index: int) -> T: ...
    def __iter__(self) -> Iterator[T]: ...
    def __len__(self) -> int: ...


def ordered[T](values: Iterable[T] = ()) -> Ordered[T]:
    """Return a sorted list of `values`."""
    return cast("Ordered[T]", SortedList(values))
