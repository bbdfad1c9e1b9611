"""Immutable tables that are cheap to update with each report.

A small table is copied on each change and left as a plain dict, because a read-only proxy halves the read speed. Versions of a large table
share one base dict and each keep a small overlay.
"""

from __future__ import annotations

from collections.abc import Collection, ItemsView, Iterator, Mapping, ValuesView
from types import MappingProxyType
from typing import Generic, TypeVar

T = TypeVar("T")
SMALL = 128  # entries; up to this size, copying is cheaper than an overlay and faster to read


class TableVersion(Mapping[str, T], Generic[T]):
    """A shared base table plus an overlay of changed entries, where None marks a removal. Immutable and thread-safe."""

    __slots__ = ("_others", "_size", "_table")

    def __init__(self, table: dict[str, T], others: dict[str, T | None], size: int) -> None:
        self._table = table
        self._others = others
        self._size = size

    def next(self, named: Mapping[str, T], removed: Collection[str]) -> TableVersion[T] | None:
        """Return the next version, like `edited`, or None if a fresh copy is cheaper or is needed to keep the key order."""
        table, others, size = self._table, self._others.copy(), self._size
        for name in removed:
            if others.get(name, table.get(name)) is not None:
                others[name] = None
                size -= 1
        for name in named:
            if name not in others:
                size += name not in table
            elif others[name] is None:
                return None
            others[name] = named[name]
        return TableVersion(table, others, size) if len(others) * len(others) <= size else None

    def copy(self) -> dict[str, T]:
        """Return the contents as a new dict."""
        table = self._table.copy()
        for name, entry in self._others.items():
            if entry is None:
                table.pop(name, None)
            else:
                table[name] = entry
        return table

    # faster than `Mapping.get`, which catches KeyError
    def get(self, name: str, default: T | None = None) -> T | None:  # type: ignore[override]
        entry = self._others[name] if name in self._others else self._table.get(name)
        return default if entry is None else entry

    def __getitem__(self, name: str) -> T:
        entry = self._others[name] if name in self._others else self._table[name]
        if entry is None:
            raise KeyError(name)
        return entry

    def __contains__(self, name: object) -> bool:
        return self._others[name] is not None if name in self._others else name in self._table

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy() if self._others else self._table)

    def __len__(self) -> int:
        return self._size

    def items(self) -> ItemsView[str, T]:
        return self.copy().items()

    def values(self) -> ValuesView[T]:
        return self.copy().values()

    def __repr__(self) -> str:
        return f"<TableVersion {self.copy()!r}>"


def edited(before: Mapping[str, T], named: Mapping[str, T], removed: Collection[str] = ()) -> Mapping[str, T]:
    """Return a version of `before` without the `removed` keys and with the `updates`, none of which may be None."""
    if isinstance(before, dict):
        table = before.copy()
    elif isinstance(before, TableVersion):
        newer = before.next(named, removed)
        if newer is not None:
            return newer
        table = before.copy()
    else:  # `dict()` on a proxy is 70 times slower than `copy()`
        table = before.copy() if isinstance(before, MappingProxyType) else dict(before)
    if removed:
        for name in removed:
            table.pop(name, None)
    table.update(named)
    return TableVersion(table, {}, len(table)) if len(table) > SMALL else table
