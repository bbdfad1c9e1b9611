"""Track which keys of a table changed since a given version number, so that each reader can poll for just the changes."""

MAX_NAMES = 2_048  # a reader that is further behind must rescan everything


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
