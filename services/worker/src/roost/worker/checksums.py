"""Cache each large file's SHA-256 in a small "stamp" file, so that the file is hashed only once.

A stamp is valid for the file's size and mtime. That of a user's file also has the ctime, because `cp -p` and `rsync -t` can replace a file
and keep the other two. Roost's own files do without it, so that they stay valid when the models folder is copied.
"""

import contextlib
import hashlib
import json
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from roost.infra.files import SHARED, make_folder, write_file

BLOCK_BYTES: Final = 1024 * 1024


class HashingCancelled(Exception):
    """The caller cancelled the hashing."""


class FileVersion(NamedTuple):
    """What changes when a file is replaced or written to."""

    inode: int
    size_bytes: int
    modified_ns: int
    changed_ns: int


def version_of(path: Path) -> FileVersion | None:
    """Return the present version of the file that `path` leads to, or None if there is none."""
    try:
        found = path.stat()
    except OSError, ValueError:
        return None
    return FileVersion(found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns)


def short_digest(data: bytes) -> str:
    """Return a 12-digit hex hash for use in file names."""
    return hashlib.sha256(data).hexdigest()[:12]


def hash_file(path: Path, is_cancelled: Callable[[], bool] = lambda: False) -> str:
    """Return the file's SHA-256 in hex. Raises OSError, HashingCancelled."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(BLOCK_BYTES):
            if is_cancelled():
                raise HashingCancelled
            digest.update(block)
    return digest.hexdigest()


def cached_sha256(path: Path, notes_dir: Path, is_cancelled: Callable[[], bool] = lambda: False) -> str:
    """Return the file's SHA-256, from the cache in `notes_dir` or by hashing the file. Raises OSError, HashingCancelled."""
    note, is_users = sha256_note(path, notes_dir), not has_stamp(path)
    known = _read_stamp(path, note, is_users=is_users)
    if known:
        return known
    before = version_of(path)
    sha256 = hash_file(path, is_cancelled)
    with contextlib.suppress(OSError):  # with a read-only folder, each load just hashes again
        make_folder(notes_dir)
        if version_of(path) == before:
            write_stamp(path, note, sha256, is_users=is_users)
    return sha256


def sha256_note(path: Path, notes_dir: Path) -> Path:
    """Return the file in `notes_dir` that caches the SHA-256 of `path`."""
    return notes_dir / f"{path.name}-{short_digest(os.fsencode(path.absolute()))}.sha256"


def noted_sha256(path: Path, notes_dir: Path) -> str:
    """Return the SHA-256 that was recorded for a file as it is now, or ""."""
    return _read_stamp(path, sha256_note(path, notes_dir)) or ""


def stamp_of(path: Path) -> Path:
    """Return the path of the marker file, kept beside a downloaded or built file, that records its verified size, mtime and SHA-256."""
    return path.with_name(f"{path.name}.ok")


def origin_note(path: Path) -> Path:
    """Return the file that records what the quantized or converted file `path` was made from."""
    return path.with_name(f"{path.name}.from")


def has_stamp(path: Path) -> bool:
    """Return whether Roost downloaded or built the file at `path`, and the file is unchanged since."""
    return _read_stamp(path, stamp_of(path)) is not None


def is_stamped(path: Path, stamp: Path, sha256: str, *, is_users: bool = False) -> bool:
    """Return whether the record in the `stamp` file shows that `path`, at its current size and mtime, was verified against `sha256`."""
    return _read_stamp(path, stamp, is_users=is_users) == sha256


def write_stamp(path: Path, stamp: Path, sha256: str, *, is_users: bool = False) -> None:
    """Atomically record `sha256` for the file's current size and mtime. Raises OSError."""
    temporary = stamp.with_name(f"{stamp.name}.{os.getpid()}.{threading.get_ident()}")
    write_file(temporary, json.dumps(_stamp_content(path, sha256, is_users=is_users)), SHARED)
    temporary.replace(stamp)


def _read_stamp(path: Path, note: Path, *, is_users: bool = False) -> str | None:
    """Return the SHA-256 of `path` that is cached in the file `note`, or None if that file is missing or stale."""
    try:
        noted = json.loads(note.read_text("utf-8"))
        sha256 = noted["sha256"]
        return str(sha256) if noted == _stamp_content(path, sha256, is_users=is_users) else None
    except OSError, ValueError, TypeError, KeyError:
        return None


def _stamp_content(path: Path, sha256: str, *, is_users: bool) -> dict[str, int | str]:
    found = path.stat()
    changed = {"version": 2, "changed_ns": found.st_ctime_ns} if is_users else {}
    return {"size_bytes": found.st_size, "modified_ns": found.st_mtime_ns, "sha256": sha256, **changed}
