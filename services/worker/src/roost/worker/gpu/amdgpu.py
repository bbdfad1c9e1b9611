"""Discover AMD GPUs and read their usage from the files of Linux's amdgpu driver, which needs no ROCm library."""

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from roost.worker.gpu.devices import CUDA_VARIABLE, HIP_VARIABLE, GpuDevice, GpuSample, GpuUnreadable, visible
from roost.worker.timeouts import scaled_timeout

TIMEOUT_S: Final = 10.0
ROOT = Path("/")  # the parent of `sys` and `dev`
_RUNTIME_VARIABLE: Final = "ROCR_VISIBLE_DEVICES"  # applies first; HIP numbers the GPUs that it leaves
_KFD: Final = "sys/class/kfd/kfd"
_MI300A: Final = 0x74A0  # its `device_id`; it shares the host's memory, but has the files of a discrete GPU
# The `gfx_target_version` of discrete GPUs that can lack `mem_busy_percent`: Vega 10, and partitions of the MI300 and MI350 series.
_DISCRETE_TARGETS: Final = frozenset({90000, 90401, 90402, 90500})
_WHOLE_SHARE: Final = 0.75  # a node with less of its device's memory is a partition; the largest have about half


@dataclass(frozen=True, slots=True)
class _TopologyNode:
    """A GPU, or a partition of one, in the topology of KFD, the driver's compute interface. `device` is its render device's folder."""

    folder: Path
    device: Path
    properties: Mapping[str, int]

    @property
    def is_discrete(self) -> bool:
        """Whether it has its own memory. No property says so, but the driver omits `mem_busy_percent` for integrated GPUs."""
        if self.properties.get("device_id") == _MI300A:
            return False
        return self.properties.get("gfx_target_version") in _DISCRETE_TARGETS or (self.device / "mem_busy_percent").exists()


class AmdgpuReader:
    """The AMD GPUs that a ROCm program would see in `environment`, numbered as HIP numbers them. Finding them blocks.

    An integrated GPU has a number but is left out: most are never used for inference, so their machines are treated as CPU machines.
    Each compute partition of a GPU counts as a GPU.
    """

    variable = HIP_VARIABLE

    def __init__(self, environment: Mapping[str, str]) -> None:
        nodes = _usable_gpus()
        numbered = visible(environment.get(_RUNTIME_VARIABLE), list(nodes), {})
        self.cards: list[GpuDevice] = []
        self._samplers: list[Callable[[], GpuSample]] = []
        self._thread = ThreadPoolExecutor(1, "amdgpu")  # a driver that hangs blocks only this thread
        for uuid in visible(environment.get(HIP_VARIABLE) or environment.get(CUDA_VARIABLE) or None, numbered, {}):
            node, number = nodes[uuid], numbered.index(uuid)
            if node.is_discrete:
                with suppress(OSError, ValueError, KeyError):
                    total_bytes, sampler = _size_and_sampler(node)
                    self.cards.append(GpuDevice(f"gpu{number}", str(number), _product(node.device), total_bytes))
                    self._samplers.append(sampler)

    async def read(self) -> Sequence[GpuSample]:
        try:
            async with scaled_timeout(TIMEOUT_S):
                return await asyncio.get_running_loop().run_in_executor(self._thread, lambda: [sample() for sample in self._samplers])
        except (OSError, ValueError) as error:  # includes TimeoutError
            raise GpuUnreadable(str(error) or f"the amdgpu driver did not respond within {TIMEOUT_S:g} s") from error

    async def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)


def _usable_gpus() -> dict[str, _TopologyNode]:
    """Return each GPU by its UUID, in ROCm's order. A container lists all GPUs, but can open only its own."""
    if not os.access(ROOT / "dev/kfd", os.R_OK | os.W_OK):
        return {}
    nodes = {}
    for folder in sorted((ROOT / _KFD / "topology/nodes").glob("[0-9]*"), key=lambda folder: int(folder.name)):
        with suppress(OSError, ValueError, KeyError):
            properties = _properties(folder)
            device = f"renderD{properties['drm_render_minor']}"
            if properties["simd_count"] and os.access(ROOT / "dev/dri" / device, os.R_OK | os.W_OK):
                uuid = f"GPU-{properties.get('unique_id', 0):016x}"
                is_unique = properties.get("unique_id") and uuid not in nodes
                nodes[uuid if is_unique else device] = _TopologyNode(folder, ROOT / "sys/class/drm" / device / "device", properties)
    return nodes


def _size_and_sampler(node: _TopologyNode) -> tuple[int, Callable[[], GpuSample]]:
    """Return a GPU's memory in bytes, and the function that reads its usage.

    The device files of a GPU's first partition describe the whole GPU, and the other partitions have none.
    """
    node_bytes = _properties(node.folder / "mem_banks/0")["size_in_bytes"]
    with suppress(FileNotFoundError):
        device_bytes = _number(node.device / "mem_info_vram_total")
        if node_bytes > _WHOLE_SHARE * device_bytes:
            return device_bytes, partial(_read_device, node.device)
    return node_bytes, partial(_read_partition, _number(node.folder / "gpu_id"))


def _product(folder: Path) -> str:
    with suppress(OSError):  # only server GPUs state their name
        return (folder / "product_name").read_text().strip() or "AMD GPU"
    return "AMD GPU"


def _read_device(folder: Path) -> GpuSample:
    utilization = None
    with suppress(OSError, ValueError):  # refused while the GPU is suspended
        utilization = _number(folder / "gpu_busy_percent") / 100
    return GpuSample(_number(folder / "mem_info_vram_used"), utilization)


def _read_partition(gpu_id: int) -> GpuSample:
    """Add up what each process has allocated on a partition, because the driver keeps no total for it."""
    used_bytes = 0
    for process in (ROOT / _KFD / "proc").iterdir():
        with suppress(OSError):  # the process has ended, or cannot use this partition
            used_bytes += _number(process / f"vram_{gpu_id}")
    return GpuSample(used_bytes)


def _properties(folder: Path) -> dict[str, int]:
    return {name: int(value) for name, value in map(str.split, (folder / "properties").read_text().splitlines())}


def _number(file: Path) -> int:
    return int(file.read_text())
