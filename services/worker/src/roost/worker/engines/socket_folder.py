"""Make the private folder in which a model's server creates its Unix socket. Only the worker's user can enter it."""

import os
import shutil
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

SOCKET_NAME: Final = "api.sock"  # llama.cpp recognises a socket by this suffix
MAX_FOLDER_BYTES: Final = 88  # a socket's whole path may have 103 bytes on macOS, and 107 on Linux
FALLBACKS: Final = ("/tmp", "/dev/shm")  # noqa: S108 - a container with a read-only root can still write to the latter


def new_socket_folder(held: ExitStack) -> Path:
    """Create a folder with a short path, which `held` removes. Raises OSError."""
    parents = list(dict.fromkeys(filter(None, (os.environ.get("TMPDIR"), *FALLBACKS))))
    for parent in parents:
        with suppress(OSError):
            folder = tempfile.mkdtemp(prefix="roost-", dir=Path(parent).absolute())
            if len(os.fsencode(folder)) <= MAX_FOLDER_BYTES and "," not in folder:  # llama.cpp splits its hosts at commas
                held.callback(shutil.rmtree, folder, ignore_errors=True)
                return Path(folder)
            Path(folder).rmdir()
    raise OSError(f"no folder for its socket can be made in {', '.join(parents)}; set TMPDIR to a writable folder with a short path")
