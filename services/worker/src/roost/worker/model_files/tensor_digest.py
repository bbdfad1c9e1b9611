"""Identify a model's tensors by samples, whatever its files' names, metadata and division into shards.

Training, merging and quantizing change whole tensors, so they all show in a sample of each.
"""

import hashlib
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from roost.infra.gguf.header import BadGguf, read_header
from roost.worker.checksums import FileVersion, version_of

SAMPLE_BYTES: Final = 16_384
PLAIN_SAMPLES: Final = 256  # of a file in another format
MAX_HEADER_BYTES: Final = 100_000_000  # of a safetensors file, by its specification
MAX_FILES: Final = 4096
_COMPUTED: Final = "rope_"  # a converter computes these tensors, and machines may round them differently


class _Tensor(NamedTuple):
    name: str
    offset: int
    size_bytes: int


def tensor_digest(files: Sequence[Path]) -> str:
    """Return the digest of the tensors in these files, in hex. Blocks. Raises OSError."""
    total = sum(_file_sum(path, version_of(path)) for path in files)
    return f"{total % 2**256:064x}"


@lru_cache(maxsize=MAX_FILES)
def _file_sum(path: Path, _version: FileVersion | None) -> int:
    """Add up the hashes of a file's tensors. A sum does not depend on their order."""
    total = 0
    with path.open("rb") as file:
        for name, offset, size_bytes in _tensors(path):
            length = min(SAMPLE_BYTES, size_bytes)
            sample = os.pread(file.fileno(), length, offset + (size_bytes - length) // 2)
            total += int.from_bytes(hashlib.sha256(ascii((name, size_bytes)).encode() + sample).digest())
    return total


def _tensors(path: Path) -> list[_Tensor]:
    with suppress(BadGguf):
        header = read_header(path)
        names = (name for name in header.tensor_offsets if not name.startswith(_COMPUTED))
        return [_Tensor(name, header.tensor_offsets[name], header.tensor_bytes[name]) for name in names]
    size_bytes = path.stat().st_size
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return list(_safetensors(path, size_bytes))
    step = max(SAMPLE_BYTES, size_bytes // PLAIN_SAMPLES)
    return [_Tensor(str(offset), offset, min(step, size_bytes - offset)) for offset in range(0, size_bytes, step)]


def _safetensors(path: Path, size_bytes: int) -> Iterator[_Tensor]:
    with path.open("rb") as file:
        header_bytes = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(header_bytes) if header_bytes <= MAX_HEADER_BYTES else b"")
    for name, tensor in header.items():
        if name != "__metadata__":
            start, end = map(int, tensor["data_offsets"])
            if not 0 <= start <= end <= size_bytes:
                raise ValueError(f"{name} lies outside the file")
            yield _Tensor(name, 8 + header_bytes + start, end - start)
