"""Measure the memory, CPU time and disk space that a worker really uses. This runs at each scrape, outside the event loop."""

import os
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from roost.cluster.memory.pools import HOST
from roost.worker.checksums import short_digest
from roost.worker.gpu.monitor import GpuMonitor

DISK_TIMEOUT_S = 1.0


class _Disk(NamedTuple):
    identity: str
    free_bytes: int


class MachineMetrics(Collector):
    """`monitor` is None without GPUs. A server that the worker has not started as a descendant, such as a container, is not measured."""

    def __init__(self, models_dir: Path, monitor: GpuMonitor | None) -> None:
        self._models_dir = models_dir
        self._monitor = monitor
        self._cpu_s = 0.0
        self._disk: _Disk | None = None
        self._sampler: threading.Thread | None = None
        self._sampling = threading.Lock()

    def collect(self) -> Iterator[Metric]:
        ram_bytes, cpu_s = _use_of_processes()
        self._cpu_s = max(self._cpu_s, cpu_s)  # a process may end while they are read
        yield CounterMetricFamily("roost_host_cpu_seconds", "CPU time of the worker and its model servers.", value=self._cpu_s)

        text = "Memory in use: on a GPU by all programs, and on the host by the worker and its model servers (RSS)."
        measured = GaugeMetricFamily("roost_pool_measured_bytes", text, labels=["pool"])
        measured.add_metric([HOST], ram_bytes)
        for name, used_bytes in self._gpu_use():
            measured.add_metric([name], used_bytes)
        yield measured

        text = "Free space on the disk of the worker's models folder, unless that is read-only. Workers that share it have one `disk`."
        free = GaugeMetricFamily("roost_disk_free_bytes", text, labels=["disk"])
        if (disk := self._sample_disk()) is not None:
            free.add_metric([disk.identity], disk.free_bytes)
        yield free

    def _sample_disk(self) -> _Disk | None:
        """Return the latest sample. A hung mount blocks only one thread, which the process does not wait for at its exit."""
        with self._sampling:
            if self._sampler is None or not self._sampler.is_alive():
                self._sampler = threading.Thread(target=self._read_disk, name="free disk", daemon=True)
                self._sampler.start()
                self._sampler.join(DISK_TIMEOUT_S)
        return self._disk

    def _read_disk(self) -> None:
        disk = None
        with suppress(OSError):
            folder = next(each for each in (self._models_dir, *self._models_dir.absolute().parents) if each.exists())
            if os.access(folder, os.W_OK):
                identity = short_digest(f"{_machine()}:{folder.stat().st_dev}".encode())
                disk = _Disk(identity, shutil.disk_usage(folder).free)
        self._disk = disk

    def _gpu_use(self) -> Iterator[tuple[str, int]]:
        if (monitor := self._monitor) is None:
            return
        for card, sample in zip(monitor.reader.cards, monitor.samples, strict=True):
            is_outdated = monitor.problem and sample.utilization is None
            if not is_outdated:
                yield card.name, sample.used_bytes


def _machine() -> str:
    """Return a text that is the same in all containers of this machine."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text()
    return socket.gethostname()


def _use_of_processes() -> tuple[int, float]:
    """Return the resident memory and the CPU time of this process and its descendants. The time includes those that have ended."""
    own = psutil.Process()
    processes = [own]
    with suppress(psutil.Error):
        processes += own.children(recursive=True)
    ram_bytes, cpu_s = 0, 0.0
    for process in processes:
        with suppress(psutil.Error):
            ram_bytes += process.memory_info().rss
            cpu_s += sum(process.cpu_times()[:4])
    return ram_bytes, cpu_s
