"""Sample GPU utilisation through NVML."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pynvml

from roost.cluster.worker_state import GpuSource
from roost.service.telemetry.logs import get_logger

SAMPLE_INTERVAL_S = 1.0  # the NVIDIA driver already averages over up to 1 s

log = get_logger()


class GpuMeter:
    """Samples GPU utilisation into `measured` (0.0-1.0). Without a GPU it is None, and reports use the share of busy slots.

    `read_devices` blocks and returns the mean utilisation. It runs in a thread, at most once per second.
    """

    def __init__(self, read_devices: Callable[[], float] | None, *, interval_s: float = SAMPLE_INTERVAL_S) -> None:
        self._read_devices = read_devices
        self._interval_s = interval_s
        self.measured: float | None = None

    async def run(self) -> None:
        """Sample until cancelled. Return early if there is no GPU or NVML fails."""
        while self._read_devices is not None:
            try:
                await self.sample()
            except pynvml.NVMLError as error:
                log.warning("gpu_unreadable", why=str(error), instead=GpuSource.BUSY_SLOTS.value)
                self.measured = self._read_devices = None
                return
            await asyncio.sleep(self._interval_s)

    async def sample(self) -> None:
        """Read GPU utilisation once. Raises NVMLError."""
        if self._read_devices is not None:
            self.measured = await asyncio.to_thread(self._read_devices)


def find_devices() -> Callable[[], float] | None:
    """Return a function that reads the mean utilisation of the NVIDIA GPUs, or None without a driver or GPU."""
    try:
        pynvml.nvmlInit()
        handles = [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount())]
    except pynvml.NVMLError:
        return None
    if not handles:
        return None

    def read() -> float:
        rates = [float(pynvml.nvmlDeviceGetUtilizationRates(handle).gpu) for handle in handles]
        return sum(rates) / len(rates) / 100.0

    return read
