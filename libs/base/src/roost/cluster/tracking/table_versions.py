"""Tables that are told again with every report, as values that do not change.

Of a small one a copy is made, to which only the type checker refuses to write: behind a proxy it is read at half the speed.
Of a large one that would cost what is in it, and not what has changed: its editions share one table, and each has a small one in front.
"""

from __future__ import annotations

from collections.abc import Collection, ItemsView, Iterator, Mapping, ValuesView
from types import MappingProxyType
from typing import Generic, TypeVar

T = TypeVar("T")
SMALL = 128  # entries: to copy so many costs less than to keep what changed, and what is copied is read faster


class TableVersion(Mapping[str, T], Generic[T]):
    """A shared table, and the entries that are others here, None for those that are gone. Neither is written to: any thread may read."""

    __slots__ = ("_others", "_size", "_table")

    def __init__(self, table: dict[str, T], others: dict[str, T | None], size: int) -> None:
        self._table = table
        self._others = others
        self._size = size

    def next(self, named: Mapping[str, T], removed: Collection[str]) -> TableVersion[T] | None:
        """As `edited`; None where a new table has become the cheaper way, or is needed to keep the order."""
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
        """All of it, as a table of the caller's own."""
        table = self._table.copy()
        for name, entry in self._others.items():
            if entry is None:
                table.pop(name, None)
            else:
                table[name] = entry
        return table

    def get(self, name: str, default: T | None = None) -> T | None:  # type: ignore[override]  # as `Mapping`'s, without an exception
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
        return f"<Edition {self.copy()!r}>"


def edited(before: Mapping[str, T], named: Mapping[str, T], removed: Collection[str] = ()) -> Mapping[str, T]:
    """What `before` says, without those `removed`, and with these entries, of which none is None. `before` stays as it is."""
    if isinstance(before, dict):
        table = before.copy()
    elif isinstance(before, TableVersion):
        newer = before.next(named, removed)
        if newer is not None:
            return newer
        table = before.copy()
    else:  # `dict()` would ask a proxy for each entry, and take seventy times as long
        table = before.copy() if isinstance(before, MappingProxyType) else dict(before)
    if removed:
        for name in removed:
            table.pop(name, None)
    table.update(named)
    return TableVersion(table, {}, len(table)) if len(table) > SMALL else table
