"""A named lock among the workers that one user runs on one machine. The lock is released when the process that holds it exits."""

import hashlib
import os
import tempfile
from pathlib import Path
from typing import Final

lazy from filelock import lock_descriptor

MAX_OWNER_BYTES: Final = 512


def shared_file(name: str) -> Path:
    """Return the path of the file `name` in a folder that all of this user's workers on the machine share. Raises OSError."""
    folder = Path(tempfile.gettempdir(), f"roost-locks-{os.getuid()}")
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.lstat().st_uid != os.getuid():
        raise PermissionError(f"{folder} belongs to another user; remove it, or set TMPDIR")
    return folder / hashlib.sha256(name.encode()).hexdigest()[:24]


class MachineLock:
    """A file lock that gives one worker on this machine a port or model server. The file holds that worker's name for others to read."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._held: tuple[Path, int] | None = None

    def acquire(self, owner: str) -> str:
        """Take the lock for `owner` without waiting. Return "", or the name of the other owner that has it. Raises OSError."""
        while self._held is None:
            path = shared_file(self._name)
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
            try:
                if not lock_descriptor(descriptor, blocking=False):
                    return os.read(descriptor, MAX_OWNER_BYTES).decode(errors="replace") or "another process"
                if os.fstat(descriptor).st_nlink:  # or else the last owner removed the file just now
                    os.ftruncate(descriptor, 0)
                    os.write(descriptor, owner.encode()[:MAX_OWNER_BYTES])
                    self._held = path, descriptor
            finally:
                if self._held is None:
                    os.close(descriptor)
        return ""

    def release(self) -> None:
        """Give up the lock, if it is held."""
        held, self._held = self._held, None
        if held is not None:
            held[0].unlink(missing_ok=True)
            os.close(held[1])
