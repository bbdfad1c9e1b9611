"""Turn a model's `size` into the share of RAM that vLLM's CPU backend may take.

That backend reads `--gpu-memory-utilization` as a share of one NUMA node's RAM, or of a container's lower limit. The share bounds only
the process that holds the model, which fills it with KV cache.
"""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

OTHER_PROCESSES_BYTES: Final = 1_300_000_000  # vLLM's API server and scheduler
GROWTH_SHARE: Final = 0.1  # of `size`, for the buffers that requests allocate
MAX_FRACTION: Final = 0.9
_LIMIT_FILES: Final = ("fs/cgroup/memory.max", "fs/cgroup/memory/memory.limit_in_bytes")


def cpu_fraction(size_bytes: int, visible_bytes: int) -> float:
    """Return the share of `visible_bytes` with which all of the server's processes stay within `size_bytes`."""
    model_bytes = (1 - GROWTH_SHARE) * size_bytes - OTHER_PROCESSES_BYTES
    return min(MAX_FRACTION, max(model_bytes, size_bytes / 4) / visible_bytes)


def cpu_size(model_bytes: int) -> int:
    """Return the size of all of a server's processes, if its share is `model_bytes`."""
    return round((model_bytes + OTHER_PROCESSES_BYTES) / (1 - GROWTH_SHARE))


def visible_ram_bytes(sysfs: Path = Path("/sys")) -> int:
    """Return the RAM that the share refers to. Of unequal NUMA nodes, assume the largest."""
    nodes, limits = [], []
    for file in sysfs.glob("devices/system/node/node*/meminfo"):
        with suppress(OSError):
            nodes += [int(kibibytes) * 1024 for kibibytes in re.findall(r"MemTotal:\s*(\d+)", file.read_text())]
    for name in _LIMIT_FILES:
        with suppress(OSError, ValueError):  # "max" is no limit
            limits.append(int((sysfs / name).read_text()))
    return min([max(nodes, default=0) or psutil.virtual_memory().total, *limits])
