"""Version the per-model tables of worker reports: which keys have changed, and immutable mappings that are cheap to update.

A small mapping is a plain dict, copied on each change; a read-only proxy would halve the read speed. Versions of a large mapping share one
base dict, and each stores only its changes.
"""

from collections.abc import Collection, ItemsView, Iterator, Mapping, ValuesView
from types import MappingProxyType
from typing import cast

MAX_NAMES = 2_048  # a reader that is further behind must rescan everything
SMALL = 128  # entries; up to this size, copying is cheaper than an overlay and faster to read


class ChangeLog[K]:
    """A log of which keys (names) of a table changed. `version` counts all changes; each key keeps the version of its last change."""

    __slots__ = ("_changed_at", "_forgotten", "_last", "version")

    def __init__(self) -> None:
        self.version = 0
        self._changed_at: dict[K, int] = {}
        self._forgotten = 0  # version of the newest change that was dropped
        self._last: K | None = None  # fast path: most readers are only 1 change behind

    def changed(self, name: K) -> None:
        self.version += 1
        changed_at = self._changed_at
        if name is not self._last and name in changed_at:
            del changed_at[name]
        self._last = name
        changed_at[name] = self.version
        if len(changed_at) > MAX_NAMES:
            self._forgotten = changed_at.pop(next(iter(changed_at)))

    def since(self, version: int) -> tuple[K, ...] | None:
        """Return the names changed after `version`, in any order, or None if the log no longer reaches back that far."""
        if version == self.version:
            return ()
        if version == self.version - 1 and self._last is not None:
            return (self._last,)
        if version < self._forgotten:
            return None
        newer: list[K] = []
        for name, changed_at in reversed(self._changed_at.items()):
            if changed_at <= version:
                break
            newer.append(name)
        return tuple(newer)


class TableVersion[K, T](Mapping[K, T]):
    """An immutable, thread-safe dict that is cheap to update: it shares a base dict and stores only its changes (None marks a removal)."""

    __slots__ = ("_overlay", "_size", "_table")

    def __init__(self, table: dict[K, T], overlay: dict[K, T | None], size: int) -> None:
        self._table = table
        self._overlay = overlay
        self._size = size

    def next(self, updates: Mapping[K, T], removed: Collection[K]) -> TableVersion[K, T] | None:
        """Return a new table with `updates` applied and `removed` keys dropped.

        Return None if too many changes have piled up or a removed key comes back. The caller must then make a full copy.
        """
        table, overlay, size = self._table, self._overlay.copy(), self._size
        for name in removed:
            if overlay.get(name, table.get(name)) is not None:
                overlay[name] = None
                size -= 1
        for name in updates:
            if name not in overlay:
                size += name not in table
            elif overlay[name] is None:
                return None
            overlay[name] = updates[name]
        return TableVersion(table, overlay, size) if len(overlay) * len(overlay) <= size else None

    def copy(self) -> dict[K, T]:
        """Return the contents as a new dict."""
        table = self._table.copy()
        for name, entry in self._overlay.items():
            if entry is None:
                table.pop(name, None)
            else:
                table[name] = entry
        return table

    # faster than `Mapping.get`, which catches KeyError
    def get(self, name: K, default: T | None = None) -> T | None:  # type: ignore[override]
        entry = self._overlay[name] if name in self._overlay else self._table.get(name)
        return default if entry is None else entry

    def __getitem__(self, name: K) -> T:
        entry = self._overlay[name] if name in self._overlay else self._table[name]
        if entry is None:
            raise KeyError(name)
        return entry

    def __contains__(self, name: object) -> bool:
        return self.get(cast("K", name)) is not None

    def __iter__(self) -> Iterator[K]:
        return iter(self.copy() if self._overlay else self._table)

    def __len__(self) -> int:
        return self._size

    def items(self) -> ItemsView[K, T]:
        return self.copy().items()

    def values(self) -> ValuesView[T]:
        return self.copy().values()


def edited[K, T](before: Mapping[K, T], updates: Mapping[K, T], removed: Collection[K] = ()) -> Mapping[K, T]:
    """Return a copy of the table `before`, with the `removed` keys dropped and `updates` applied. No updated value may be None."""
    if isinstance(before, dict):
        table = before.copy()
    elif isinstance(before, TableVersion):
        newer = before.next(updates, removed)
        if newer is not None:
            return newer
        table = before.copy()
    else:  # `dict()` on a proxy is 70 times slower than `copy()`
        table = before.copy() if isinstance(before, MappingProxyType) else dict(before)
    if removed:
        for name in removed:
            table.pop(name, None)
    table.update(updates)
    return TableVersion(table, {}, len(table)) if len(table) > SMALL else table
