"""Find how many cores this process may compute on: the physical cores of its CPU affinity, or fewer under a cgroup quota."""

import ctypes
import os
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Final

from roost.infra.process.cgroups import cgroup_folders, read_text

MAX_THREADS: Final = 256


def model_threads(workers: int = 1) -> int:
    """Return the default number of CPU threads for a model, when this machine runs `workers` workers."""
    return max(1, min(MAX_THREADS, usable_cores() // max(1, workers)))


def usable_cores(root: Path = Path("/"), cpus: Collection[int] | None = None) -> int:
    """Count the physical cores among the logical `cpus`, by default those of this process. `root` holds /proc and /sys.

    Like llama.cpp, this leaves out second hardware threads and efficiency cores: a model's threads wait for the slowest of them.
    """
    if sys.platform == "darwin":
        return _sysctl("hw.perflevel0.physicalcpu") or _sysctl("hw.physicalcpu") or 1
    allowed = set(os.sched_getaffinity(0) if cpus is None else cpus)
    fast = allowed - _cpu_list(read_text(root / "sys/devices/cpu_atom/cpus")) or allowed
    cores = {read_text(root / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list") or cpu for cpu in fast}
    return max(1, min([len(cores), *filter(None, map(_quota, cgroup_folders("cpu", root)))]))


def _quota(folder: Path) -> int:
    """Return a cgroup's CPU quota in whole cores, at least 1, or 0 if it has none. Rounding up would get all threads throttled."""
    words = (read_text(folder / "cpu.max") or f"{read_text(folder / 'cpu.cfs_quota_us')} {read_text(folder / 'cpu.cfs_period_us')}").split()
    match words:
        case [quota, period] if quota.isdecimal() and period.isdecimal() and int(period):  # "max" or -1 means no quota
            return max(1, int(quota) // int(period))
    return 0


def _cpu_list(text: str) -> set[int]:
    """Parse the kernel's list format, such as "0-3,8"."""
    ranges = (part.partition("-") for part in text.strip().split(",") if part)
    return {cpu for first, _, last in ranges for cpu in range(int(first), int(last or first) + 1)}


def _sysctl(name: str) -> int:
    value, size = ctypes.c_int(), ctypes.c_size_t(ctypes.sizeof(ctypes.c_int))
    has_failed = ctypes.CDLL(None).sysctlbyname(name.encode(), ctypes.byref(value), ctypes.byref(size), None, ctypes.c_size_t(0))
    return 0 if has_failed else value.value
