"""Keep saved conversations in files with names, so that they outlive the worker.

Each worker locks a numbered folder. A conversation is a file NAME.kv, which llama.cpp wrote, and NAME.index, which is written once that is
whole. A file without the other is ignored. The index has the checksum that each restore checks, so nothing needs to be synced.
"""

import itertools
import os
import secrets
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
lazy from filelock import lock_descriptor

from roost.cluster.prefix import SAVED_FOR_S
from roost.worker.conversations.files import remove_file
from roost.worker.conversations.matching import Conversation

VERSION: Final = 1
_INDEX: Final = ".index"
_DATA: Final = ".kv"


class Index(msgspec.Struct, frozen=True):
    """The content of an index file, as MessagePack."""

    version: int
    conversation: Conversation
    token_s: float
    size_bytes: int
    checksum: int


class Archived(NamedTuple):
    """A conversation that an earlier run has left. `file` is open for reading."""

    header: Index
    path: Path
    file: int
    unused_s: float


def archive_root(models_folder: Path) -> Path:
    """Return the folder of this user's kept conversations."""
    return models_folder / f".conversations-{os.geteuid()}"


def has_conversations(root: Path) -> bool:
    """Return whether a worker of this user that no longer runs has kept a conversation."""
    with suppress(OSError):
        return any(not _is_locked(folder) for folder in {path.parent for path in root.glob(f"*/*{_DATA}")})
    return False


def _is_locked(folder: Path) -> bool:
    with (folder / "lock").open("ab") as lock:
        return not lock_descriptor(lock.fileno(), blocking=False)


def remove_expired(root: Path) -> None:
    """Delete the expired files of all workers, including those that no longer run."""
    with suppress(OSError):
        _check_private(root)
        for path in root.glob("*/*"):
            with suppress(OSError):
                if path.suffix and time.time() - path.lstat().st_mtime > SAVED_FOR_S:
                    remove_file(path)


def _check_private(root: Path) -> None:
    status = root.lstat()
    if (
        stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and status.st_mode & 0o077 == 0o070
    ):  # as Kubernetes' fsGroup leaves it
        root.chmod(0o700)
        return
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise PermissionError(f"{root} must be a folder that only this user can enter")


class ConversationArchive:
    """The first folder below `root` that no other worker has. Raises OSError."""

    def __init__(self, root: Path) -> None:
        root.parent.mkdir(parents=True, exist_ok=True)
        root.mkdir(mode=0o700, exist_ok=True)
        _check_private(root)
        for number in itertools.count(1):
            self._folder = root / str(number)
            self._folder.mkdir(mode=0o700, exist_ok=True)
            self._lock = (self._folder / "lock").open("ab")
            if lock_descriptor(self._lock.fileno(), blocking=False):
                return
            self._lock.close()

    def read(self) -> Iterator[Archived]:
        """Yield the whole conversations, and delete the others. Those of another version are left to expire."""
        for path in [*self._folder.glob(f"*{_DATA}"), *self._folder.glob(f"*{_INDEX}")]:
            try:
                if path.suffix == _INDEX:
                    path.with_suffix(_DATA).stat()
                elif (archived := self._open(path)) is not None:
                    yield archived
            except OSError, ValueError, LookupError, TypeError:
                self.remove(path)

    def _open(self, path: Path) -> Archived | None:
        content = path.with_suffix(_INDEX).read_bytes()
        if msgspec.msgpack.decode(content)["version"] != VERSION:
            return None
        index = msgspec.msgpack.decode(content, type=Index)
        status = path.stat()
        if status.st_size != index.size_bytes:
            raise ValueError("the file is truncated")
        return Archived(index, path, os.open(path, os.O_RDONLY), max(0.0, time.time() - status.st_mtime))

    def new_path(self) -> Path:
        """Return a name for a conversation's KV cache."""
        return self._folder / f"{secrets.token_hex(8)}{_DATA}"

    def write_index(self, path: Path, index: Index) -> None:
        """Mark the KV cache at `path` as whole. If that fails, the next run ignores it."""
        with suppress(OSError):
            path.chmod(0o600)
            with os.fdopen(os.open(path.with_suffix(_INDEX), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(msgspec.msgpack.encode(index))

    def touch(self, path: Path) -> None:
        """Record a use, from which the conversation's expiry counts."""
        with suppress(OSError):
            os.utime(path)
            os.utime(path.with_suffix(_INDEX))

    def remove(self, path: Path) -> None:
        """Delete a conversation."""
        remove_file(path.with_suffix(_INDEX))
        remove_file(path.with_suffix(_DATA))

    def close(self) -> None:
        """Leave the folder to the next worker."""
        self._lock.close()
