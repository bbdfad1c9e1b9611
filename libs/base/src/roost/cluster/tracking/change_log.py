"""Which names have changed since when: for readers that come by now and then, each at its own pace."""

from __future__ import annotations

MAX_NAMES = 2_048  # remembered; who asks about what lies further back than the last so many must look at everything


class ChangeLog:
    """State: `version`, which counts the changes, and the version of each name's last change, latest last."""

    __slots__ = ("_changed_at", "_forgotten", "_last", "version")

    def __init__(self) -> None:
        self.version = 0
        self._changed_at: dict[str, int] = {}
        self._forgotten = 0  # the version of the last change that is not remembered
        self._last = ""  # the name that changed last: most readers have missed no more

    def changed(self, name: str) -> None:
        self.version += 1
        changed_at = self._changed_at
        if name is not self._last and name in changed_at:
            del changed_at[name]
        self._last = name
        changed_at[name] = self.version
        if len(changed_at) > MAX_NAMES:
            self._forgotten = changed_at.pop(next(iter(changed_at)))

    def since(self, version: int) -> tuple[str, ...] | None:
        """The names that have changed after that version, in no order that means anything; None if that is not remembered."""
        if version == self.version:
            return ()
        if version == self.version - 1:
            return (self._last,)
        if version < self._forgotten:
            return None
        newer: list[str] = []
        for name, changed_at in reversed(self._changed_at.items()):
            if changed_at <= version:
                break
            newer.append(name)
        return tuple(newer)

    def __repr__(self) -> str:
        return f"<ChangeLog v={self.version}, {len(self._changed_at)} names>"
