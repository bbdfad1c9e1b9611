"""List, lock and remove the files that Roost has fetched or built in a models folder. Several processes may share the folder.

A file counts as created by Roost only if the marker file beside it, `FILE.ok`, matches its size and mtime; any other file is the user's and
is never listed. A process that uses a file holds a shared lock on `FILE.use`, whose mtime is the time of last use. Locks end with their
process.
"""

import fcntl
import os
import shutil
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

lazy from filelock import lock_descriptor

from roost.cluster.sizes import format_size
from roost.infra.files import SHARED, make_folder, open_file
from roost.infra.gguf.header import first_shard_of, shards_of
from roost.infra.telemetry.logs import get_logger
from roost.worker.checksums import has_stamp, origin_note, sha256_note, stamp_of
from roost.worker.model_files.fetch_job import FetchAborted

DOWNLOADS: Final = "fetched-*"  # the folders of downloaded files
STAGING: Final = ".fetching"  # the suffix of a folder with a partial download

log = get_logger()


@dataclass(frozen=True, slots=True)
class StoredFile:
    """A model file that Roost downloaded or built, or all shards of one (`path` is the first). `used_at` is in Unix time."""

    path: Path
    size_bytes: int
    used_at: float
    is_complete: bool
    is_in_use: bool


class FileLease:
    """Keeps files from being removed by any process until `release`. The files need not exist yet."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self._missing = list(paths)
        self._held: list[int] = []

    def add(self, paths: Iterable[Path]) -> None:
        """Have the next `try_acquire` lock these too."""
        self._missing += paths

    def try_acquire(self) -> bool:
        """Try to lock the model files against deletion, without blocking. Return False if another process is already deleting one."""
        while self._missing:
            with suppress(OSError):  # nothing can remove files from a read-only folder
                make_folder(self._missing[-1].parent)
                descriptor = open_file(_use_file(self._missing[-1]), os.O_RDONLY, SHARED)
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)  # filelock has no shared lock on a descriptor
                except BlockingIOError:
                    os.close(descriptor)
                    return False
                self._held.append(descriptor)
                os.utime(descriptor)
            self._missing.pop()
        return True

    def release(self) -> None:
        """Unlock the files, and record now as their time of last use."""
        while self._held:
            with suppress(OSError):
                os.utime(self._held[-1])
            os.close(self._held.pop())


def stored_files(folder: Path) -> list[StoredFile]:
    """Return the model files that Roost has downloaded or built in `folder`, including partial downloads, least recently used first."""
    stamped = [stamp.with_suffix("") for pattern in ("*.ok", f"{DOWNLOADS}/*.ok") for stamp in folder.glob(pattern)]
    paths = {first_shard_of(path) for path in stamped if has_stamp(path)}
    paths |= {first_shard_of(_staged_file(staging)) for staging in folder.glob(f"{DOWNLOADS}/*{STAGING}")}
    return sorted(map(_describe, paths), key=lambda file: (file.used_at, file.path))


def remove_file(folder: Path, path: Path) -> bool:
    """Delete a model file that Roost downloaded or built in `folder`, with all its shards. Return False if in use. Raises OSError."""
    with lock_unused(path) as is_free:
        if is_free:
            for part in shards_of(path):  # the first part goes first, because its presence implies the others
                if has_stamp(part):
                    part.unlink()
                for record in (stamp_of(part), origin_note(part), sha256_note(part, folder)):
                    record.unlink(missing_ok=True)
                shutil.rmtree(part.with_suffix(STAGING), ignore_errors=True)
        return is_free


def folder_bytes(folder: Path) -> int:
    """Return the total size of the files under `folder`; 0 if it does not exist."""
    size_bytes = 0
    with suppress(OSError):  # the folder was removed
        for path in folder.rglob("*"):
            with suppress(OSError):  # the file was renamed
                size_bytes += path.stat().st_size if path.is_file() and path.name != "log" and path.suffix != ".version" else 0
    return size_bytes


def make_space(folder: Path, budget_bytes: int, incoming_bytes: int, kept: Collection[Path]) -> None:
    """Remove least recently used files until Roost's files and `incoming_bytes` fit in `budget_bytes`. Raises OSError.

    Files in use and those in `kept` (resolved paths) stay. If incoming bytes cannot fit, raise FetchAborted and remove nothing.
    """
    files = stored_files(folder)
    excess = sum(file.size_bytes for file in files) + incoming_bytes - budget_bytes
    removable = [file for file in files if not file.is_in_use and file.path.resolve() not in kept]
    if incoming_bytes and (short := excess - sum(file.size_bytes for file in removable)) > 0:
        why = f"{format_size(incoming_bytes)} more would exceed the disk budget of {format_size(budget_bytes)} by {format_size(short)}"
        raise FetchAborted(f"{why}, even without the files that are not in use; raise --disk-budget or unload a model")
    for file in removable:
        if excess > 0 and remove_file(folder, file.path):
            excess -= file.size_bytes
            log.info("model_file_removed", path=str(file.path), size_bytes=file.size_bytes, why="--disk-budget")


def _describe(path: Path) -> StoredFile:
    parts, size_bytes, times = shards_of(path), 0, []
    for part in parts:
        with suppress(OSError):
            size_bytes += folder_bytes(part.with_suffix(STAGING)) + (part.stat().st_size if has_stamp(part) else 0)
    for record in (_use_file(path), *map(stamp_of, parts), *(part.with_suffix(STAGING) for part in parts)):
        with suppress(OSError):
            times.append(record.stat().st_mtime)
    with lock_unused(path, creates=False) as is_free:
        return StoredFile(path, size_bytes, max(times, default=0.0) if is_free else time.time(), all(map(has_stamp, parts)), not is_free)


@contextmanager
def lock_unused(path: Path, *, creates: bool = True) -> Iterator[bool]:
    """Try to lock `path` against use or building by other processes for the duration of the block. Yield whether the lock was taken."""
    with ExitStack() as held:
        is_free = True
        for lock in (_use_file(path), *(part.with_suffix(".lock") for part in shards_of(path))):
            if lock.exists() or creates:
                is_new = not lock.exists()
                descriptor = open_file(lock, os.O_RDONLY, SHARED)
                held.callback(os.close, descriptor)
                if is_new:
                    os.utime(descriptor, (0, 0))  # creating the lock is not a use
                if not lock_descriptor(descriptor, blocking=False):
                    is_free = False
                    break
        yield is_free


def last_use(path: Path) -> float:
    """Return the Unix time at which a file's last lease ended, or 0."""
    with suppress(OSError):
        return _use_file(path).stat().st_mtime
    return 0.0


def _staged_file(staging: Path) -> Path:
    """Return the final path of the partial download in the folder `staging`: for example, NAME.gguf for NAME.fetching."""
    uses = (use.with_suffix("") for use in staging.parent.glob("*.use"))
    return next((path for path in uses if path.stem == staging.stem), staging.with_suffix(".gguf"))


def _use_file(path: Path) -> Path:
    return path.with_name(f"{path.name}.use")
