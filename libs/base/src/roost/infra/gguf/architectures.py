"""Find the architectures that the installed llama.cpp supports by searching its shared library, without loading it."""

import importlib.util
import mmap
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

ENGINE_PACKAGE: Final = "xllamacpp"
_KNOWN_TO_ALL: Final = b"llama"


@lru_cache(maxsize=256)
def is_known(architecture: str) -> bool:
    """Return whether llama.cpp supports the architecture, or True if that cannot be determined."""
    found = [_has(library, architecture.encode()) for library in _libraries() if _has(library, _KNOWN_TO_ALL)]
    return any(found) or not found


def _libraries() -> Iterator[Path]:
    spec = importlib.util.find_spec(ENGINE_PACKAGE)
    for folder in [] if spec is None else spec.submodule_search_locations or ():
        yield from Path(folder).rglob("*llama*.so")


def _has(library: Path, name: bytes) -> bool:
    with library.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(name + b"\0") >= 0
