"""Find how much memory this process may use: the machine's, or less under a cgroup limit (container, systemd unit, Slurm job)."""

import os
import re
from pathlib import Path
from typing import Final

from roost.cluster.sizes import MEMORY_SHARE
from roost.infra.process.cgroups import cgroup_folders, read_text

SHARED_MEMORY: Final = "shared"  # as a memory setting: the workers of this machine share one budget
MACHINE_RESERVE_BYTES: Final = 2_000_000_000  # the Compose cluster's other processes take about 1 GB, and Docker's own half as much
MACHINE_RESERVE_SHARE: Final = 0.1
WORKER_RESERVE_BYTES: Final = 1_000_000_000  # for the worker's own process and its requests

# By a part of the kernel's release or the machine's product name.
_VIRTUAL_MACHINES: Final = {
    "linuxkit": "in Docker Desktop's settings, under Resources",
    "microsoft-standard": "in Windows's .wslconfig",
    "orbstack": "in OrbStack's settings",
    "apple virtualization": "in the settings of Colima, Podman or Rancher Desktop",
}
_ANCESTORS_LIMIT: Final = re.compile(r"^hierarchical_memory_limit (\d+)$", re.MULTILINE)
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


def shared_memory_bytes(root: Path = Path("/")) -> int:
    """Return the default budget that the containers of one machine share for their models.

    A desktop's RAM is also for its other programs. RAM that is set aside for Docker is not, so models get all but a reserve of it.
    """
    total_bytes = containers_memory_bytes(root)
    is_set_aside = bool(virtual_machine(root)) or total_bytes < physical_memory_bytes()
    return usable_bytes(total_bytes) if is_set_aside else int(total_bytes * MEMORY_SHARE)


def containers_memory_bytes(root: Path = Path("/")) -> int:
    """Return the RAM of all containers together: the machine's, or the limit of a cgroup above this container's.

    Only cgroup v1 shows such a limit inside a container.
    """
    own_bytes = machine_memory_bytes(root)
    for folder in cgroup_folders("memory", root):
        found = _ANCESTORS_LIMIT.search(read_text(folder / "memory.stat"))
        if found and int(found[1]) < own_bytes:
            return int(found[1])
    return physical_memory_bytes()


def usable_bytes(total_bytes: int) -> int:
    """Return the most that models can have of a machine's RAM, beside its kernel and Roost's other processes."""
    reserve_bytes = max(MACHINE_RESERVE_BYTES, total_bytes * MACHINE_RESERVE_SHARE)
    return int(max(total_bytes * MEMORY_SHARE, total_bytes - reserve_bytes))


def usable_of_limit(limit_bytes: int) -> int:
    """Return the most that models can have of a limit on their worker alone."""
    return int(max(limit_bytes * MEMORY_SHARE, limit_bytes - WORKER_RESERVE_BYTES))


def virtual_machine(root: Path = Path("/")) -> str:
    """Return where a user sizes the virtual machine that runs a desktop's containers, or "" if this is no such machine."""
    names = f"{read_text(root / 'proc/sys/kernel/osrelease')} {read_text(root / 'sys/class/dmi/id/product_name')}".lower()
    return next((where for mark, where in _VIRTUAL_MACHINES.items() if mark in names), "")
