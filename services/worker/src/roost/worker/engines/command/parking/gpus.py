"""What parking needs to know of a GPU: its driver, its occupancy, and whether `roost doctor --gpu` has passed a move on it.

The record of moves is `{"version": 1, "passed": {GPU UUID: driver version}}`. Another version, or a damaged file, counts as empty.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

import pynvml

from roost.infra.files import replace_file, state_home

RECORD_NAME: Final = "gpu-moves.json"
RECORD_VERSION: Final = 1
MIN_CUDA_TO_PARK: Final = 12080  # driver 570
MIN_CUDA_TO_MOVE: Final = 13000  # driver 580


@dataclass(frozen=True, slots=True)
class GpuDriver:
    """A GPU, and the driver that runs it. `cuda` is the newest CUDA version that the driver supports, as 13000 for 13.0."""

    uuid: str
    version: str
    cuda: int


@dataclass(frozen=True, slots=True)
class GpuOccupancy:
    """A GPU's used memory, and the ids of its processes as far as NVML shows them."""

    used_bytes: int
    pids: frozenset[int]

    def has_grown_since(self, before: GpuOccupancy) -> bool:
        """Return whether the GPU has gained a process, or memory where NVML lists no processes."""
        if self.pids:
            return bool(self.pids - before.pids)
        return self.used_bytes > before.used_bytes


@contextmanager
def _opened(device: str) -> Iterator[Any]:
    pynvml.nvmlInit()
    try:
        yield pynvml.nvmlDeviceGetHandleByIndex(int(device))
    finally:
        pynvml.nvmlShutdown()


def driver_of(device: str) -> GpuDriver | None:
    """Describe the GPU with this id. Return None for a MIG instance, or if NVML cannot. Blocks."""
    with suppress(pynvml.NVMLError, ValueError), _opened(device) as gpu:
        return GpuDriver(pynvml.nvmlDeviceGetUUID(gpu), pynvml.nvmlSystemGetDriverVersion(), pynvml.nvmlSystemGetCudaDriverVersion())
    return None


def occupancy_of(device: str) -> GpuOccupancy | None:
    """Read the GPU with this id. Return None if NVML cannot. Blocks."""
    with suppress(pynvml.NVMLError, ValueError), _opened(device) as gpu:
        pids: frozenset[int] = frozenset()
        with suppress(pynvml.NVMLError):
            pids = frozenset(each.pid for each in pynvml.nvmlDeviceGetComputeRunningProcesses(gpu) if each.usedGpuMemory)
        return GpuOccupancy(pynvml.nvmlDeviceGetMemoryInfo(gpu).used, pids)
    return None


def may_move(driver: GpuDriver) -> bool:
    """Return whether a move has passed for this GPU and driver version. Blocks."""
    return _passed_moves().get(driver.uuid) == driver.version


def record_move(devices: Sequence[str], *, has_passed: bool) -> None:
    """Record the result of a move for the GPUs of one type. Blocks. Raises OSError."""
    passed = _passed_moves()
    for driver in filter(None, map(driver_of, devices)):
        passed.pop(driver.uuid, None)
        if has_passed:
            passed[driver.uuid] = driver.version
    state_home().mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(state_home() / RECORD_NAME, json.dumps({"version": RECORD_VERSION, "passed": passed}))


def _passed_moves() -> dict[str, str]:
    with suppress(OSError, ValueError, LookupError, TypeError):
        record = json.loads((state_home() / RECORD_NAME).read_bytes())
        if record["version"] == RECORD_VERSION:
            return dict(record["passed"])
    return {}
