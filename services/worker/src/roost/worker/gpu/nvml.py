"""Discover NVIDIA GPUs and read their usage through NVML, a library that itself takes no GPU memory."""

import asyncio
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

import pynvml

from roost.worker.gpu.devices import CUDA_VARIABLE, GpuDevice, GpuSample, GpuUnreadable, visible
from roost.worker.timeouts import scaled_timeout

TIMEOUT_S: Final = 10.0


class NvmlReader:
    """The NVIDIA GPUs that CUDA_VISIBLE_DEVICES selects. Finding them blocks; it raises NVMLError without a driver.

    A GPU that shares the host's memory, and so reports none of its own, is left out and sets `has_unified_memory`. One that does
    not respond is left out too, and `missing` has the driver's message.
    """

    variable = CUDA_VARIABLE

    def __init__(self, environment: Mapping[str, str]) -> None:
        pynvml.nvmlInit()
        uuids: list[str] = []
        found: dict[str, tuple[str, str, Any]] = {}
        errors: dict[str, str] = {}
        instances: dict[int, list[str]] = {}
        for index in range(pynvml.nvmlDeviceGetCount()):
            try:
                gpu = pynvml.nvmlDeviceGetHandleByIndex(index)
                uuids.append(pynvml.nvmlDeviceGetUUID(gpu))
            except pynvml.NVMLError as error:
                uuids.append(f"gpu{index}")  # it keeps its place, so that the others keep their numbers
                if getattr(error, "value", 0) != pynvml.NVML_ERROR_NO_PERMISSION:  # a cgroup may hide other jobs' GPUs
                    errors[uuids[index]] = f"gpu{index}: NVML: {error}"
                continue
            found[uuids[index]] = f"gpu{index}", str(index), gpu
            for number, instance in _instances_of(gpu).items():
                uuid = pynvml.nvmlDeviceGetUUID(instance)
                instances.setdefault(index, []).append(uuid)
                found[uuid] = f"gpu{index}.{number}", uuid, instance
        self.cards: list[GpuDevice] = []
        self.has_unified_memory = False
        self._handles = []
        self._thread = ThreadPoolExecutor(1, "nvml")  # a driver that hangs blocks only this thread
        selected = visible(environment.get(CUDA_VARIABLE), uuids, instances)
        self.missing = next((errors[uuid] for uuid in selected if uuid in errors), "")
        for name, gpu_id, handle in (found[uuid] for uuid in selected if uuid in found):
            try:
                self.cards.append(GpuDevice(name, gpu_id, pynvml.nvmlDeviceGetName(handle), pynvml.nvmlDeviceGetMemoryInfo(handle).total))
            except pynvml.NVMLError as error:
                if getattr(error, "value", 0) == pynvml.NVML_ERROR_NOT_SUPPORTED:
                    self.has_unified_memory = True
                elif getattr(error, "value", 0) != pynvml.NVML_ERROR_NO_PERMISSION:  # as for another container's MIG instance
                    self.missing = f"{name}: NVML: {error}"
            else:
                self._handles.append(handle)

    async def read(self) -> Sequence[GpuSample]:
        try:
            async with scaled_timeout(TIMEOUT_S):
                samples = await asyncio.get_running_loop().run_in_executor(self._thread, lambda: list(map(_read, self._handles)))
        except TimeoutError as error:
            raise GpuUnreadable(f"NVML did not respond within {TIMEOUT_S:g} s") from error
        if samples and all(sample.problem for sample in samples):
            raise GpuUnreadable(samples[0].problem)
        return samples

    async def close(self) -> None:
        self._thread.shutdown(wait=False, cancel_futures=True)
        with suppress(pynvml.NVMLError):
            pynvml.nvmlShutdown()


def _instances_of(gpu: Any) -> dict[int, Any]:
    """Return a GPU's MIG instances by number; none unless MIG is enabled."""
    instances = {}
    with suppress(pynvml.NVMLError):  # most GPUs do not support MIG
        for number in range(pynvml.nvmlDeviceGetMaxMigDeviceCount(gpu) if pynvml.nvmlDeviceGetMigMode(gpu)[0] else 0):
            with suppress(pynvml.NVMLError):  # an unused number
                instances[number] = pynvml.nvmlDeviceGetMigDeviceHandleByIndex(gpu, number)
    return instances


def _read(handle: Any) -> GpuSample:
    try:
        memory, utilization, by_pid = pynvml.nvmlDeviceGetMemoryInfo(handle), None, {}
    except pynvml.NVMLError as error:
        return GpuSample(0, problem=f"NVML: {error}")
    with suppress(pynvml.NVMLError):  # a MIG instance has none
        utilization = pynvml.nvmlDeviceGetUtilizationRates(handle).gpu / 100
    with suppress(pynvml.NVMLError):
        by_pid = {each.pid: each.usedGpuMemory for each in pynvml.nvmlDeviceGetComputeRunningProcesses(handle) if each.usedGpuMemory}
    return GpuSample(memory.total - memory.free, utilization, by_pid)  # "used" lacks what the driver has reserved
