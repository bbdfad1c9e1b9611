"""Create files and folders with an exact mode, whatever the umask, and detect that a file has changed."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final, NamedTuple

PRIVATE: Final = 0o640  # logs and recordings: the operator's, and their group's
SHARED: Final = 0o644  # models and what is noted of them: nothing secret, read by other users' workers
FOLDER: Final = 0o755
PRIVATE_FOLDER: Final = 0o700  # in places that everybody shares, as /tmp is


class Version(NamedTuple):
    """Of a file's content, as its folder tells it."""

    inode: int
    size_bytes: int
    written_at_ns: int


def version_of(path: Path) -> Version | None:
    """Differs once the file was written or replaced; None while there is none, or none that can be looked at, and for a pipe, which can be
    read only once.
    """
    try:
        found = path.stat()
    except OSError:
        return None
    return None if stat.S_ISFIFO(found.st_mode) else Version(found.st_ino, found.st_size, found.st_mtime_ns)


def open_file(path: Path, flags: int, mode: int) -> int:
    """A descriptor of the file, made with exactly that mode if it is not there; one that is there keeps its own. Raises OSError."""
    try:
        fd = os.open(path, flags | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    except FileExistsError:
        return os.open(path, flags | os.O_CREAT | os.O_CLOEXEC, mode)
    os.fchmod(fd, mode)
    return fd


def write_file(path: Path, text: str, mode: int) -> None:
    """The whole file anew, in place. Raises OSError."""
    with os.fdopen(open_file(path, os.O_WRONLY | os.O_TRUNC, mode), "w", encoding="utf-8") as file:
        file.write(text)


def make_folder(path: Path, mode: int = FOLDER) -> None:
    """Makes it with exactly that mode, and its missing parents so that it can be reached; what is there keeps its own. Raises OSError."""
    missing = [each for each in (path, *path.parents) if not each.exists()]
    for each in reversed(missing):
        try:
            each.mkdir()
        except FileExistsError:  # somebody else made it meanwhile
            continue
        each.chmod(mode if each == path else FOLDER)
    if not path.is_dir():
        raise NotADirectoryError(20, "is not a folder", str(path))
