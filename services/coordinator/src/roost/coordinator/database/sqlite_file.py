"""The SQLite side of a Database: connect to its file, notice when that is gone, and replace it when it is damaged."""

import os
import shutil
import sqlite3
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from sqlalchemy import URL, Engine, create_engine, event

from roost.coordinator.database.location import network_file_system
from roost.infra.files import PRIVATE_FOLDER, make_folder, open_file

MIN_FREE_BYTES: Final = 100_000  # about what one transaction needs
_ENDINGS: Final = ("-wal", "-shm", "")
_DAMAGE: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class SqliteFile:
    """A database file, which is created if it is missing. Its methods block. Raises OSError.

    A new file gets its schema without fsync, and is flushed in the background and before its first write.
    Right after a model's download, an fsync waits seconds for that file's pages, and the start would wait with it.
    """

    def __init__(self, path: Path, lock_timeout_s: float) -> None:
        self.path = path
        make_folder(path.parent, PRIVATE_FOLDER)
        if not path.exists():  # closing a descriptor would drop this process's locks on the file
            os.close(open_file(path, os.O_RDWR, 0o600))
        self._inode = path.stat().st_ino
        self._is_new = path.stat().st_size == 0
        self._descriptor: int | None = None  # of a new file, until the connections have closed
        self._is_flushed = True

        def connect() -> sqlite3.Connection:  # mode=rw: an empty file must not take the place of a deleted one
            return sqlite3.connect(
                f"{path.as_uri()}?mode=rw", timeout=lock_timeout_s, isolation_level=None, check_same_thread=False, uri=True
            )

        self.engine: Engine = create_engine(URL.create("sqlite", database=str(path)), creator=connect)

        @event.listens_for(self.engine, "connect")
        def configure(connection: sqlite3.Connection, _: object) -> None:
            mode = "OFF" if self._is_new else "FULL"
            connection.executescript(f"PRAGMA synchronous = {mode}; PRAGMA journal_mode = WAL; PRAGMA journal_size_limit = 67108864")

    def migrated(self) -> None:
        """Make all later transactions durable. No transaction may be running."""
        if self._is_new:
            self._is_new = False
            self.engine.dispose()
            self._descriptor = os.open(self.path, os.O_RDONLY)
            self._is_flushed = False

    def flush(self) -> None:
        """Put a new file's schema on disk. Call this before each write."""
        if not self._is_flushed and self._descriptor is not None:
            os.fsync(self._descriptor)
            self._is_flushed = True

    def close(self) -> None:
        """Close the connections."""
        self.engine.dispose()
        if self._descriptor is not None:
            with suppress(OSError):
                self.flush()
            os.close(self._descriptor)
            self._descriptor = None

    def why_lost(self) -> str:
        """Return why a write would not reach the file, or "". Open connections go on working on a deleted one."""
        with suppress(OSError):
            if self.path.stat().st_ino == self._inode:
                return ""
            return f"another file has replaced {self.path}; restart the coordinator"
        return f"{self.path} has been deleted; before any restart, run `roost database backup FILE`, then `roost database restore FILE`"

    def problem(self) -> str:
        """Return why the next write will fail, or ""."""
        with suppress(OSError):
            if (usage := shutil.disk_usage(self.path.parent)).total and usage.free < MIN_FREE_BYTES:
                return f"the disk of {self.path} is full"
        return self.why_lost()

    def warning(self) -> str:
        """Return a warning if the file is on a network file system, or ""."""
        with suppress(OSError):
            if kind := network_file_system(self.path.resolve(), Path("/proc/self/mounts").read_text(errors="replace")):
                return f"{self.path} is on {kind}, where SQLite can corrupt it; use a local disk or PostgreSQL."
        return ""

    def replace_with(self, whole: Path) -> None:
        """Move the file aside, and put a closed database in its place. No transaction may be running."""
        self.close()
        self._is_new = False
        aside = f"{self.path}.damaged-{time.strftime('%Y%m%dT%H%M%S')}"
        for ending in _ENDINGS:
            with suppress(FileNotFoundError):
                Path(f"{self.path}{ending}").rename(aside + ending)
        whole.rename(self.path)
        self._inode = self.path.stat().st_ino
        folder = os.open(self.path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def is_damage(error: BaseException | None) -> bool:
    """Return whether SQLite has raised an error because its file is corrupt."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGE
