"""Runs a module that reads what strangers made with fewer rights: `python -m roost.worker.engines.process.sandbox STARTED_BY MODULE ARGUMENT...`.

On Linux it ends with the process that started it, whatever it does at that moment and however that one ended: one that goes on to load a
model would take the memory that a restarted worker needs, and one that goes on to fetch a file would write into it beside the next.

What it gives up before the module's native code is loaded: core dumps, which hold prompts; most files at once; rights that a program with
more of them could lend it (no_new_privs); and where it is root, all of root's powers but those over files. So it cannot look into the
worker, whose memory has keys. Its address space stays unbounded: maps of files and what GPUs reserve are many times the memory in use.

This is a smaller target and no sandbox: it may read and write what its user may.
"""

from __future__ import annotations

import ctypes
import os
import resource
import runpy
import signal
import struct
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from roost.service.process.startup import python_module

MOST_FILES: Final = 4096  # parts of a model, devices, and callers of llama.cpp's server; a process may have a million

# What native libraries and Python go by. Everything else stays with the worker: whatever a key is called, it is not among these.
_NAMES: Final = frozenset({"PATH", "HOME", "USER", "LANG", "LANGUAGE", "TZ", "TMPDIR", "TERM", "VIRTUAL_ENV", "DISPLAY", "GLIBC_TUNABLES"})
_PREFIXES: Final = (
    *("PYTHON", "COVERAGE_", "LC_", "LD_", "DYLD_", "MALLOC_", "XDG_", "CONDA_", "NIX_"),
    *("GGML_", "LLAMA_", "OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_", "BLIS_"),
    *(
        "CUDA_",
        "NVIDIA_",
        "HIP_",
        "ROCR_",
        "ROCM_",
        "HSA_",
        "AMD_",
        "GPU_",
        "VK_",
        "MESA_",
        "ONEAPI_",
        "SYCL_",
        "ZE_",
        "UR_",
        "MTL_",
        "METAL_",
    ),
)

_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_PR_SET_NO_NEW_PRIVS: Final = 38
_CAPABILITIES_VERSION: Final = 0x20080522  # linux/capability.h, version 3
_OVER_FILES: Final = 0b110  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH: root's models may be another user's files


def confined(module: str, *arguments: str) -> list[str]:
    """The command that runs `module` so. The thread that starts it must not end before it."""
    return python_module("roost.worker.engines.process.sandbox", str(os.getpid()), module, *arguments)


def harmless(environment: Mapping[str, str]) -> dict[str, str]:
    """What of an environment a process of a model is told."""
    return {name: value for name, value in environment.items() if name in _NAMES or name.startswith(_PREFIXES)}


def end_with(started_by: int) -> None:
    """The system ends this process with that one, which may have ended already."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != started_by:
        sys.exit("who started it is gone")


def give_up_rights(root: Path = Path("/")) -> None:
    """For good, and for all that this process starts. What a system does not have stays as it is."""
    _limit(resource.RLIMIT_CORE, 0)
    _limit(resource.RLIMIT_NOFILE, MOST_FILES)
    if sys.platform == "linux" and not _is_driver_unfinished(root):
        libc = ctypes.CDLL(None, use_errno=True)
        libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        header = struct.pack("Ii", _CAPABILITIES_VERSION, 0)
        held = ctypes.create_string_buffer(24)  # two times effective, permitted and inheritable, 32 bits each
        if libc.capget(header, held) == 0:
            effective, permitted, inheritable, *_ = struct.unpack("6I", held.raw)
            libc.capset(header, struct.pack("6I", effective & _OVER_FILES, permitted & _OVER_FILES, inheritable & _OVER_FILES, 0, 0, 0))


def _limit(what: int, most: int) -> None:
    _, hard = resource.getrlimit(what)
    most = most if hard == resource.RLIM_INFINITY else min(most, hard)
    resource.setrlimit(what, (most, most))


def _is_driver_unfinished(root: Path) -> bool:
    """NVIDIA's library has a program with root's rights make its devices when the first process asks for them."""
    return (root / "proc/driver/nvidia").exists() and not (root / "dev/nvidia-uvm").exists()


if __name__ == "__main__":
    give_up_rights()
    end_with(int(sys.argv[1]))
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
