"""Reload a small config file (tokens, tenant limits) within 1 s of a change, and track which files are broken."""

import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Final

from roost.infra.files import Version, version_of
from roost.infra.process.startup import CannotStart
from roost.infra.telemetry.logs import get_logger

RELOAD_INTERVAL_S: Final = 1.0
SETTLE_S: Final = 0.05  # until the next check after a change: the file may have been read half written


_readers: Final[list[weakref.WeakMethod[Callable[[], tuple[str, bool]]]]] = []  # `status` of every live reader


class ReloadedFile[T]:
    """The parsed content of a file, at most RELOAD_INTERVAL_S old. Thread-safe."""

    def __init__(
        self,
        path: Path,
        what: str,
        read: Callable[[Path], T],
        clock: Callable[[], float] = time.monotonic,
        *,
        recover: Callable[[Path, T], T] = lambda _, previous: previous,
    ) -> None:
        """Load a config file by calling `read`, which may raise CannotStart. `what` names the file in logs and metrics.

        When a later reload fails, `recover(path, previous content)` gives the content to use. The default keeps the previous content.
        """
        self.path = path
        self._what = what
        self._read = read
        self._recover = recover
        self._version = _fingerprint(path)
        self._content = read(path)
        self._error = ""
        self._clock = clock
        self._check_at = clock() + RELOAD_INTERVAL_S
        self._lock = threading.Lock()
        track_status(self.status)

    def current(self) -> T:
        """Return the current content."""
        if (current := self._clock()) >= self._check_at:
            with self._lock:
                self._check_at = current + (SETTLE_S if self._reload() else RELOAD_INTERVAL_S)
        return self._content

    def status(self) -> tuple[str, bool]:
        """Reload the file if the reload interval has passed. Return the file's label for logs and metrics, and whether it is broken."""
        self.current()
        return self._what, bool(self._error)

    def _reload(self) -> bool:
        """Reload the file if it changed, and return whether it did. A broken file is always retried: a read error may be transient."""
        version = _fingerprint(self.path)
        has_changed = version != self._version
        if not (has_changed or self._error):
            return False
        self._version = version
        try:
            self._content = self._read(self.path)
        except CannotStart as error:
            self._content = self._recover(self.path, self._content)
            if str(error) != self._error:
                get_logger().error(f"{self._what}_not_reloaded", why=str(error))
            self._error = str(error)
        else:
            self._error = ""
            get_logger().info(f"{self._what}_reloaded", file=str(self.path))
        return has_changed


def track_status(status: Callable[[], tuple[str, bool]]) -> None:
    """Include a file in `broken_files` while its reader lives. The method `status` returns the file's kind, and whether it is broken."""
    _readers[:] = [*(each for each in _readers if each() is not None), weakref.WeakMethod(status)]


def broken_files() -> dict[str, bool]:
    """Return, for each kind of reloaded file ("tokens", "tenants", "models"), whether its latest reload in this process failed."""
    statuses = [status() for reference in _readers.copy() if (status := reference()) is not None]
    return {what: (what, True) in statuses for what, _ in statuses}


def _fingerprint(path: Path) -> tuple[Version, int] | None:
    """Return a value that changes with the file. It includes ctime, to detect a chmod or a copy that preserves mtime."""
    version = version_of(path)
    try:
        return None if version is None else (version, path.stat().st_ctime_ns)
    except OSError:
        return None
