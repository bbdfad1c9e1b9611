"""Create files and folders with an exact mode, whatever the umask, check that secret files are private, and detect changes."""

import errno
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

lazy from filelock import lock_descriptor

from roost.infra.process.startup import CannotStart

PRIVATE: Final = 0o640  # logs and recordings: owner and group only
SHARED: Final = 0o644  # models and their metadata: not secret, and read by other users' workers
FOLDER: Final = 0o755
PRIVATE_FOLDER: Final = 0o700  # for shared locations such as /tmp


class Version(NamedTuple):
    """Identifies a version of a file's content by its `stat` fields."""

    inode: int
    size_bytes: int
    written_at_ns: int


def version_of(path: Path) -> Version | None:
    """Return a value that changes when the file is written or replaced. None for a pipe, or a missing or inaccessible file."""
    try:
        found = path.stat()
    except OSError:
        return None
    return None if stat.S_ISFIFO(found.st_mode) else Version(found.st_ino, found.st_size, found.st_mtime_ns)


def open_file(path: Path, flags: int, mode: int) -> int:
    """Open a file and return its descriptor. A new file gets exactly `mode`; an existing file keeps its mode. Raises OSError."""
    try:
        fd = os.open(path, flags | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    except FileExistsError:
        return os.open(path, flags | os.O_CREAT | os.O_CLOEXEC, mode)
    os.fchmod(fd, mode)
    return fd


def write_file(path: Path, text: str, mode: int) -> None:
    """Overwrite the file in place. Raises OSError."""
    with os.fdopen(open_file(path, os.O_WRONLY | os.O_TRUNC, mode), "w", encoding="utf-8") as file:
        file.write(text)


def replace_file(path: Path, content: bytes | str, mode: int = 0o600) -> None:
    """Replace a file atomically and durably. By default only its owner can read it. Raises OSError."""
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", delete=False) as file:
        try:
            os.fchmod(file.fileno(), mode)
            file.write(content.encode() if isinstance(content, str) else content)
            file.flush()
            os.fsync(file.fileno())
            Path(file.name).replace(path)
        except BaseException:
            Path(file.name).unlink()
            raise


def create_private(path: Path, secret: str) -> None:
    """Write a file that only its owner can read, unless it exists. Of processes that share it, the first wins. Raises OSError."""
    if path.exists():
        return
    make_folder(path.parent, PRIVATE_FOLDER)
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=f".{path.name}.", encoding="ascii") as file:
        file.write(f"{secret}\n")
        file.flush()
        os.fsync(file.fileno())
        with suppress(FileExistsError):
            os.link(file.name, path)


def lock_now(fd: int) -> None:
    """Lock an open file until it is closed. Raises BlockingIOError if another holder has the lock, or OSError."""
    if not lock_descriptor(fd, blocking=False):
        raise BlockingIOError(errno.EWOULDBLOCK, "another process has locked it")


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Lock a file until the block or the process ends. Raises BlockingIOError if another process holds the lock, or OSError."""
    with os.fdopen(open_file(path, os.O_WRONLY, 0o600), "w") as lock:
        lock_now(lock.fileno())
        yield


def state_home() -> Path:
    """Return the folder under which Roost keeps this user's state."""
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "roost")  # noqa: PTH111  # Path's may raise


def make_folder(path: Path, mode: int = FOLDER) -> None:
    """Create a folder with exactly `mode`, and missing parents with 0755. Existing folders keep their mode. Raises OSError."""
    missing = [each for each in (path, *path.parents) if not each.exists()]
    for each in reversed(missing):
        try:
            each.mkdir()
        except FileExistsError:  # created concurrently
            continue
        each.chmod(mode if each == path else FOLDER)
    if not path.is_dir():
        raise NotADirectoryError(20, "is not a folder", str(path))


def check_private(path: Path, what: str) -> None:
    """Raise CannotStart if the file is world-readable. `what` names the file in the message. Raises OSError.

    Group-readable files are allowed, because Kubernetes gives secrets to non-root processes that way (`fsGroup`). Files on read-only mounts
    are always allowed: Docker and Kubernetes mount secrets world-readable, and the mode cannot be changed there.
    """
    if path.stat().st_mode & stat.S_IROTH and not os.statvfs(path).f_flag & os.ST_RDONLY:
        raise CannotStart(f"{what} {path} can be read by others: chmod o= {path}")
