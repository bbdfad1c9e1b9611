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


class Edition(Mapping[str, T], Generic[T]):
    """A shared table, and those of its entries that are others here. Neither is ever written to, so any thread may read."""

    __slots__ = ("_others", "_table")

    def __init__(self, table: dict[str, T], others: dict[str, T]) -> None:
        self._table = table
        self._others = others

    def next(self, named: Mapping[str, T]) -> Edition[T] | None:
        """The edition in which these entries are others, too; None where a name is new, or a new table has become the cheaper way."""
        table, others = self._table, self._others.copy()
        for name in named:
            if name not in table:
                return None
            others[name] = named[name]
        return Edition(table, others) if len(others) * len(others) <= len(table) else None

    def copy(self) -> dict[str, T]:
        """All of it, as a table of the caller's own."""
        return self._table | self._others

    def get(self, name: str, default: T | None = None) -> T | None:  # type: ignore[override]  # as `Mapping`'s, without an exception
        return self._others[name] if name in self._others else self._table.get(name, default)

    def __getitem__(self, name: str) -> T:
        return self._others[name] if name in self._others else self._table[name]

    def __contains__(self, name: object) -> bool:
        return name in self._table

    def __iter__(self) -> Iterator[str]:
        return iter(self._table)

    def __len__(self) -> int:
        return len(self._table)

    def items(self) -> ItemsView[str, T]:
        return self.copy().items()

    def values(self) -> ValuesView[T]:
        return self.copy().values()

    def __repr__(self) -> str:
        return f"<Edition {self.copy()!r}>"


def edited(before: Mapping[str, T], named: Mapping[str, T], removed: Collection[str] = ()) -> Mapping[str, T]:
    """What `before` says, with these entries instead of its own or beside them, and without those `removed`. `before` stays as it is."""
    if isinstance(before, dict):
        table = before.copy()
    elif isinstance(before, Edition):
        newer = None if removed else before.next(named)
        if newer is not None:
            return newer
        table = before.copy()
    else:  # `dict()` would ask a proxy for each entry, and take seventy times as long
        table = before.copy() if isinstance(before, MappingProxyType) else dict(before)
    if removed:
        for name in removed:
            table.pop(name, None)
    table.update(named)
    return Edition(table, {}) if len(table) > SMALL else table
