"""Stand-in GPUs in this process's memory, and the part of NVML that a worker reads."""

from dataclasses import dataclass, field
from types import SimpleNamespace

import pynvml
from virtual_cluster.loop import current

GB = 10**9
DRIVER_BYTES = 400_000_000  # NVML's total includes them, and CUDA's does not
by_worker = {}  # the cards of each worker's machine


@dataclass(eq=False)
class Card:
    """`pids` is what NVML lists: "own" process ids, or in a container the "host"'s or "none"."""

    worker: str
    index: int
    total: int
    pids: str
    held: dict = field(default_factory=dict)  # bytes by server

    def __str__(self):
        return f"{self.worker}/gpu{self.index}"

    @property
    def usable(self):
        return self.total - DRIVER_BYTES

    @property
    def free(self):
        return self.usable - sum(self.held.values())

    def allocate(self, server, size_bytes):
        """Take memory, or give it back. Raises MemoryError with PyTorch's words."""
        if size_bytes > self.free:
            raise MemoryError(f"torch.OutOfMemoryError: CUDA out of memory. Tried to allocate {size_bytes / 2**20:.2f} MiB")
        self.held[server] = self.held.get(server, 0) + int(size_bytes)

    def processes(self):
        if self.pids == "none":
            return []
        offset = 0 if self.pids == "own" else 2**23
        return [SimpleNamespace(pid=server.pid + offset, usedGpuMemory=size) for server, size in self.held.items()]


def install():
    pynvml.nvmlInit = pynvml.nvmlShutdown = lambda: None
    pynvml.nvmlDeviceGetCount = lambda: len(by_worker[current.get().name])
    pynvml.nvmlDeviceGetHandleByIndex = lambda index: by_worker[current.get().name][index]
    pynvml.nvmlDeviceGetUUID = lambda card: f"GPU-{card.index:08x}"
    pynvml.nvmlDeviceGetName = lambda _: "Stand-in GPU"
    pynvml.nvmlDeviceGetMigMode = lambda _: [0, 0]
    pynvml.nvmlDeviceGetMemoryInfo = lambda card: SimpleNamespace(total=card.total, free=card.free)
    pynvml.nvmlDeviceGetUtilizationRates = lambda _: SimpleNamespace(gpu=0)
    pynvml.nvmlDeviceGetComputeRunningProcesses = Card.processes
