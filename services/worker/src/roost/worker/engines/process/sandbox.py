"""Run a module that parses untrusted files with reduced privileges: `python -m <this module> PARENT_PID MODULE ARGUMENT...`.

On Linux the process dies with its parent. An orphan could otherwise hold memory that a restarted worker needs, or write to a file that the
new worker is downloading.

Before any native code loads, it disables core dumps (they contain prompts), limits open files, sets no_new_privs, and drops all
capabilities except file access. It then cannot read the worker's memory, which holds keys. The address space is not limited, because mapped
files and GPU reservations far exceed the memory in use.

This reduces the attack surface but does not isolate: the process can read and write whatever its user can.
"""

import ctypes
import os
import re
import resource
import runpy
import signal
import struct
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.infra.process.gpu_variables import GPU_PREFIXES
from roost.infra.process.startup import python_module

MAX_OPEN_FILES: Final = 4096  # enough for model shards, devices and llama-server connections

# Allowlist of environment variables for Python and native libraries. Secrets stay with the worker, whatever they are named.
_NAMES: Final = frozenset({"PATH", "HOME", "USER", "LANG", "LANGUAGE", "TZ", "TMPDIR", "TERM", "VIRTUAL_ENV", "DISPLAY", "GLIBC_TUNABLES"})
_PREFIXES: Final = (
    *("PYTHON", "COVERAGE_", "LC_", "LD_", "DYLD_", "MALLOC_", "XDG_", "CONDA_", "NIX_"),
    *("LLAMA_", "OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_", "BLIS_"),
    *GPU_PREFIXES,
)
_SECRET: Final = re.compile(r"(?:^|_)(?:(?:API)?KEY|TOKEN(?!_THRESHOLD)|SECRET|PASSWORD|PASSWD|CREDENTIALS?|AUTH)(?:_|$)", re.IGNORECASE)

_PR_SET_PDEATHSIG: Final = 1  # linux/prctl.h
_PR_SET_NO_NEW_PRIVS: Final = 38
_CAPABILITIES_VERSION: Final = 0x20080522  # linux/capability.h, version 3
_FILE_CAPABILITIES: Final = 0b110  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH: root may load another user's model files


def sandboxed_command(module: str, *arguments: str) -> list[str]:
    """Build the command line that runs a Python module with reduced privileges.

    Launch it from a long-lived thread: Linux kills the process when the launching thread exits.
    """
    return python_module("roost.worker.engines.process.sandbox", str(os.getpid()), module, *arguments)


def filter_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Filter an environment to the variables that a model process may see."""
    known = (name for name in environment if name in _NAMES or name.startswith(_PREFIXES))
    return {name: environment[name] for name in known if not is_secret_name(name)}


def is_secret_name(name: str) -> bool:
    """Return whether a variable's name says that it holds a credential, as LLAMA_API_KEY does."""
    return _SECRET.search(name) is not None


def die_with_parent(parent_pid: int) -> None:
    """Have the kernel kill this process when its parent exits. Exit immediately if the parent is already gone."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent_pid:
        sys.exit("the parent process has exited")


def drop_privileges(root: Path = Path("/")) -> None:
    """Permanently drop privileges for this process and its children, as far as the platform supports."""
    _limit(resource.RLIMIT_CORE, 0)
    _limit(resource.RLIMIT_NOFILE, MAX_OPEN_FILES)
    if sys.platform == "linux" and not _needs_nvidia_setup(root):
        libc = ctypes.CDLL(None, use_errno=True)
        libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
        header = struct.pack("Ii", _CAPABILITIES_VERSION, 0)
        held = ctypes.create_string_buffer(24)  # two times effective, permitted and inheritable, 32 bits each
        if libc.capget(header, held) == 0:
            effective, permitted, inheritable, *_ = struct.unpack("6I", held.raw)
            libc.capset(
                header,
                struct.pack(
                    "6I", effective & _FILE_CAPABILITIES, permitted & _FILE_CAPABILITIES, inheritable & _FILE_CAPABILITIES, 0, 0, 0
                ),
            )


def _limit(what: int, most: int) -> None:
    _, hard = resource.getrlimit(what)
    most = most if hard == resource.RLIM_INFINITY else min(most, hard)
    with suppress(ValueError, OSError):  # macOS refuses some values below the hard limit
        resource.setrlimit(what, (most, most))


def _needs_nvidia_setup(root: Path) -> bool:
    """Return whether NVIDIA's device nodes are yet to be created, which the library does with a setuid helper."""
    return (root / "proc/driver/nvidia").exists() and not (root / "dev/nvidia-uvm").exists()


if __name__ == "__main__":
    drop_privileges()
    die_with_parent(int(sys.argv[1]))
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
