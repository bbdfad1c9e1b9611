"""Let a CUDA build of llama.cpp use the runtime in NVIDIA's wheels, so that it needs no CUDA toolkit."""

import ctypes
import importlib
import importlib.util
from contextlib import suppress
from pathlib import Path
from typing import Final

_LIBRARIES: Final = ("libcudart.so.*", "libcublasLt.so.*", "libcublas.so.*")  # each needs only those before it


def load_cuda_runtime() -> None:
    """Load the libraries in NVIDIA's wheels if xllamacpp cannot be imported without them. The linker then finds them by name."""
    try:
        importlib.import_module("xllamacpp")
    except ImportError:
        nvidia = importlib.util.find_spec("nvidia")
        for folder in (nvidia and nvidia.submodule_search_locations) or ():
            for path in (path for pattern in _LIBRARIES for path in sorted(Path(folder).glob(f"*/lib/{pattern}"))):
                with suppress(OSError):  # the caller's own import says what is missing
                    ctypes.CDLL(str(path))
