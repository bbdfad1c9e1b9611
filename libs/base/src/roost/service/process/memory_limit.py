"""Find how much memory this process may use: the machine's, or less under a cgroup limit (container, systemd unit, Slurm job)."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from roost.service.process.cgroups import cgroup_folders, read_text

MEMORY_SHARE: Final = 0.6  # for models; the rest is for this process, requests in flight and other processes

_LIMIT_FILES: Final = ("memory.max", "memory.high", "memory.limit_in_bytes")  # systemd's MemoryMax= and MemoryHigh=; cgroup v1


def physical_memory_bytes() -> int:
    """Return the machine's RAM, whatever this process's limit."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def machine_memory_bytes(root: Path = Path("/")) -> int:
    """Return the smallest of physical memory and the limits of this process's cgroup and its ancestors. `root` holds /proc and /sys."""
    files = [folder / name for folder in cgroup_folders("memory", root) for name in _LIMIT_FILES]
    limits = [int(text) for file in files if (text := read_text(file).strip()).isdecimal()]  # "max" means no limit
    return min([physical_memory_bytes(), *filter(None, limits)])


def model_memory_bytes(workers: int = 1) -> int:
    """Return the default memory budget for models, in bytes per worker, when this machine runs `workers` workers."""
    return int(machine_memory_bytes() * MEMORY_SHARE) // max(1, workers)


def container_memory_bytes(containers: int) -> int:
    """Return the default budget of a worker in one of this machine's `containers`. A container's own limit is not divided."""
    share_bytes = min(physical_memory_bytes() // containers, machine_memory_bytes())
    return int(share_bytes * MEMORY_SHARE)
