"""Delete the files that Roost has downloaded or built for a model that is no longer served."""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from roost.cluster.catalogue import Catalogue
from roost.infra.gguf.header import shards_of
from roost.worker.checksums import has_stamp
from roost.worker.model_files.store.inventory import STAGING, folder_bytes, remove_file
from roost.worker.model_files.store.paths import ModelPaths, is_built

POLL_S: Final = 0.1


class Deleted(NamedTuple):
    """The disk space that was freed, and the files that a running model or download still holds."""

    freed_bytes: int
    in_use: list[Path]


def files_only_of(name: str, before: Catalogue, after: Catalogue, folder: Path) -> list[Path]:
    """Return the files that Roost has made for a model of `before`, and that no model of `after` names. Blocks."""
    if name not in before or not is_built(spec := before.get(name)):
        return []
    paths = ModelPaths(after, folder)
    needed = {os.path.realpath(path) for other in after for path in paths.files_of(other)}
    return [path for path in ModelPaths(before, folder).built_files(spec) if os.path.realpath(path) not in needed]


async def delete_files(files: list[Path], folder: Path, wait_s: float) -> Deleted:
    """Delete the files, each once no process uses it. A file without Roost's stamp stays. Raises OSError."""
    freed_bytes, waiting, ends_at = 0, list(files), time.monotonic() + wait_s
    while True:
        for path in list(waiting):
            if (size_bytes := await asyncio.to_thread(_delete, path, folder)) is not None:
                freed_bytes += size_bytes
                waiting.remove(path)
        if not waiting or time.monotonic() >= ends_at:
            return Deleted(freed_bytes, waiting)
        await asyncio.sleep(POLL_S)


def _delete(path: Path, folder: Path) -> int | None:
    """Return the bytes that deleting a file has freed, or None if it is in use. A link to a file in the hub's cache frees none."""
    if not path.parent.is_dir():
        return 0
    size_bytes = 0
    for part in shards_of(path):
        size_bytes += folder_bytes(part.with_suffix(STAGING))
        with suppress(FileNotFoundError):
            found = part.stat()
            size_bytes += found.st_size if has_stamp(part) and found.st_nlink == 1 else 0
    return size_bytes if remove_file(folder, path) else None
