"""Identify a GGUF file's content by a sample, which takes milliseconds where a checksum takes seconds for each gigabyte.

The sample is the header, and the middle of every tensor. Training, merging and quantizing change whole tensors, so they all show in it.
"""

import asyncio
import hashlib
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from roost.infra.gguf.header import BadGguf, read_header
from roost.worker.checksums import FileVersion, version_of

SAMPLE_BYTES: Final = 65_536  # of each tensor
MAX_FILES: Final = 4096


class _Sampled(NamedTuple):
    """A file's sample, and the first and the latest version that have had it."""

    digest: str
    first: FileVersion
    latest: FileVersion


_sampled: Final[dict[Path, _Sampled]] = {}  # of the files that have been loaded


def sample_digest(path: Path) -> str:
    """Return the digest of a file's sample in hex, and remember it for `content_version`. Blocks. Raises BadGguf, OSError."""
    version, known = version_of(path), _sampled.get(path)
    if known is not None and known.latest == version:
        return known.digest
    digest = _read_digest(path)
    if version is not None and version_of(path) == version:
        if len(_sampled) >= MAX_FILES:
            _sampled.clear()
        is_same = known is not None and known.digest == digest and known.first.inode == version.inode
        _sampled[path] = _Sampled(digest, known.first if known and is_same else version, version)
    return digest


def content_version(path: Path) -> FileVersion | None:
    """Return a file's version, which stays the same if only its dates have changed, as after `touch`, `chmod` or `ollama create`."""
    version, known = version_of(path), _sampled.get(path)
    if version is None or known is None or (version.inode, version.size_bytes) != (known.latest.inode, known.latest.size_bytes):
        return version
    with suppress(BadGguf, OSError):
        sample_digest(path)
    known = _sampled.get(path)
    return known.first if known is not None and known.latest == version else version


async def resample(paths: Iterable[Path]) -> None:
    """Read, in a thread, the samples of those loaded files whose dates have changed. `content_version` then needs no slow disk."""
    for path in paths:
        known = _sampled.get(path)
        version = None if known is None else version_of(path)
        if known is not None and version is not None and version != known.latest and version[:2] == known.latest[:2]:
            await asyncio.to_thread(content_version, path)


def _read_digest(path: Path) -> str:
    header = read_header(path)
    with path.open("rb") as file:
        size_bytes = os.fstat(file.fileno()).st_size
        digest = hashlib.sha256(f"{size_bytes}:".encode())
        digest.update(file.read(min(header.tensor_offsets.values(), default=header.needed_bytes)))
        for name, offset in header.tensor_offsets.items():
            length = min(SAMPLE_BYTES, header.tensor_bytes[name])
            digest.update(os.pread(file.fileno(), length, offset + (header.tensor_bytes[name] - length) // 2))
    return digest.hexdigest()
