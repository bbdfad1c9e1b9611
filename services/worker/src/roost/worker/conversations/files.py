"""The files through which KV caches pass. Freeing gigabytes takes seconds, so a file's last descriptor is closed off the event loop."""

import asyncio
import os
import secrets
import shutil
import tempfile
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zlib_ng import zlib_ng

from roost.infra.files import lock_now
from roost.worker.byte_chunks import CHUNK_BYTES

STALE_S: Final = 60.0  # a younger folder without a lock may be one that another worker has just made
_PREFIX: Final = ".slots-"
_closer: Final = ThreadPoolExecutor(1, "close-files")


def close_later(descriptor: int) -> Future[None]:
    """Close a file in a thread. The future is done once its disk space is free."""
    try:
        return _closer.submit(os.close, descriptor)
    except RuntimeError:  # the interpreter is exiting, which closes it
        return Future()


async def wait_closed() -> None:
    """Wait until the files that were given to `close_later` are closed."""
    await asyncio.wrap_future(_closer.submit(int))


def remove_file(path: Path) -> None:
    """Remove a file's name now and its content later. Does nothing if that fails."""
    with suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            path.unlink()
        finally:
            close_later(descriptor)


def checksum_of(descriptor: int) -> int | None:
    """Return a file's CRC-32, or None on an IO error, and close it. Blocking."""
    checksum = at = 0
    try:
        while block := os.pread(descriptor, CHUNK_BYTES, at):
            checksum = zlib_ng.crc32(block, checksum)
            at += len(block)
    except OSError:
        return None
    finally:
        os.close(descriptor)
    return checksum


def copy_file(descriptor: int, path: Path, free_bytes: int) -> bool:
    """Copy an open file to a new one if that leaves `free_bytes` of the disk. Return whether all of it was written. Blocking."""
    try:
        if shutil.disk_usage(path.parent).free - os.fstat(descriptor).st_size < free_bytes:
            return False
        with path.open("xb") as target:
            while block := os.pread(descriptor, CHUNK_BYTES, target.tell()):
                target.write(block)
    except OSError:
        return False
    return True


class SlotFolder:
    """A private folder through which one server's KV caches pass. It stays locked, so that a crashed worker's can be told apart."""

    def __init__(self, parent: Path) -> None:
        """Create the folder, and remove those that crashed workers left. Raises OSError."""
        parent.mkdir(parents=True, exist_ok=True)
        for other in parent.glob(f"{_PREFIX}*"):
            with suppress(OSError):
                if time.time() - other.stat().st_mtime > STALE_S:
                    _remove_folder(other, _locked(other))
        self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent)).absolute()
        self.close = weakref.finalize(self, _remove_folder, self.path, _locked(self.path))

    @contextmanager
    def new_file(self) -> Iterator[Path]:
        """Yield a path that the server can reach by its name, and remove the file afterwards."""
        path = self.path / secrets.token_hex(8)
        try:
            yield path
        finally:
            remove_file(path)

    @contextmanager
    def new_link(self) -> Iterator[Path]:
        """Yield a path for a symbolic link, and remove the link afterwards."""
        path = self.path / secrets.token_hex(8)
        try:
            yield path
        finally:
            path.unlink(missing_ok=True)


def _locked(folder: Path) -> int:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        lock_now(descriptor)
    except BlockingIOError:
        os.close(descriptor)
        raise
    except OSError:  # NFS locks no folders; another worker then cannot take this one for stale either
        if time.time() - folder.stat().st_mtime > STALE_S:
            os.close(descriptor)
            raise
    return descriptor


def _remove_folder(folder: Path, lock: int) -> None:
    with suppress(OSError):
        for path in folder.iterdir():
            if path.is_symlink():
                path.unlink()
            else:
                remove_file(path)
        folder.rmdir()
    os.close(lock)
