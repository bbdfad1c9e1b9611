"""Tables that are told again with every report, as values that do not change.

Of a small one a copy is made, to which only the type checker refuses to write: behind a proxy it is read at half the speed.
Of a large one that would cost what is in it, and not what has changed: its editions share one table, which
is as the newest has it, and each of the others keeps what the next one changed.
"""

from __future__ import annotations

from collections.abc import Collection, ItemsView, Iterator, Mapping
from types import MappingProxyType
from typing import Generic, TypeVar

T = TypeVar("T")
SMALL = 256  # entries: to copy so many costs less than to keep what changed, and what is copied is read faster


class Edition(Mapping[str, T], Generic[T]):
    """State: the shared table, the next edition, and what stood here of what that changed. All have the same names.

    Whoever holds one holds those that followed it, so at most as many share a table as it has entries. Other threads may read: what stands
    in the table counts only if there is no next edition afterwards.
    """

    __slots__ = ("_later", "_next", "_table", "_was")

    def __init__(self, table: dict[str, T], later: int) -> None:
        self._table = table
        self._later = later  # editions that may still follow on this table
        self._was: Mapping[str, T] = {}
        self._next: Edition[T] | None = None

    def next(self, named: Mapping[str, T]) -> Edition[T] | None:
        """The edition in which these entries are others; None where that has to be a new table."""
        table = self._table
        if self._next is not None or not self._later or not named.keys() <= table.keys():
            return None
        newer = Edition(table, self._later - 1)
        self._was = {name: table[name] for name in named}
        self._next = newer
        table.update(named)
        return newer

    def copy(self) -> dict[str, T]:
        """All of it, as a table of the caller's own."""
        table, before, edition = self._table.copy(), [self._was], self._next
        while edition is not None:
            before.append(edition._was)  # noqa: SLF001  # of its own kind
            edition = edition._next  # noqa: SLF001
        for was in reversed(before):
            table.update(was)
        return table

    def __getitem__(self, name: str) -> T:
        edition = self
        while True:
            stands = edition._table[name]
            newer = edition._next
            if newer is None:
                return stands
            if name in edition._was:
                return edition._was[name]
            edition = newer

    def __contains__(self, name: object) -> bool:
        return name in self._table

    def __iter__(self) -> Iterator[str]:
        return iter(self._table)

    def __len__(self) -> int:
        return len(self._table)

    def items(self) -> ItemsView[str, T]:
        return self.copy().items()

    def __repr__(self) -> str:
        return f"<Edition {self.copy()!r}>"


def edited(before: Mapping[str, T], named: Mapping[str, T], removed: Collection[str] = ()) -> Mapping[str, T]:
    """What `before` says, with these entries instead of its own or beside them, and without those `removed`. `before` stays as it is."""
    if isinstance(before, (dict, MappingProxyType)):  # `dict()` would ask a proxy for each entry, and take seventy times as long
        table = before.copy()
    elif isinstance(before, Edition):
        newer = None if removed else before.next(named)
        if newer is not None:
            return newer
        table = before.copy()
    else:
        table = dict(before)
    for name in removed:
        table.pop(name, None)
    table.update(named)
    return Edition(table, len(table)) if len(table) > SMALL else table
