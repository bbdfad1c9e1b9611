"""Read when a file was created, which Python's `stat` gives on macOS but not on Linux."""

import ctypes
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

# From statx(2).
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _STATX_BTIME = -100, 0x100, 0x800
_STATX_BYTES, _BTIME_OFFSET = 256, 80
_STATX: Final = getattr(ctypes.CDLL(None), "statx", None)


def created_ns(path: Path) -> int | None:
    """Return the Unix time at which a file or link was created, or None if it is absent or its file system does not say."""
    if _STATX is None:
        with suppress(OSError):
            return int(getattr(path.lstat(), "st_birthtime", 0) * 1e9) or None
        return None
    found = ctypes.create_string_buffer(_STATX_BYTES)
    has_failed = _STATX(_AT_FDCWD, os.fsencode(path), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, found)
    if has_failed or not struct.unpack_from("I", found)[0] & _STATX_BTIME:
        return None
    seconds, nanoseconds = struct.unpack_from("qI", found, _BTIME_OFFSET)
    return int(seconds * 10**9 + nanoseconds)
