"""Read the weights of the next model to load into the page cache, while it waits for another model to free its memory."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from roost.cluster.model_spec import ModelSpec
from roost.service.process.memory_limit import machine_memory_bytes
from roost.worker.core.cache.residency import Residency
from roost.worker.core.effects import Effect, ReportChange
from roost.worker.driver import EffectDriver

STEP_BYTES: Final = 16 * 1024 * 1024  # between checks for the end of the wait
SPARE_SHARE: Final = 0.9  # of the RAM that nothing uses


class ReadAhead:
    """Reads for the load at the head of the queue, until that load starts. `weight_files` may block."""

    def __init__(self, driver: EffectDriver, weight_files: Callable[[ModelSpec], Sequence[Path]]) -> None:
        self._core = driver.core
        self._weight_files = weight_files
        self._head: Residency | None = None
        self._has_changed = asyncio.Event()
        self._stop = threading.Event()
        driver.add_observer(self._handle_effect)

    def _handle_effect(self, effect: Effect) -> None:
        is_concerned = type(effect) is ReportChange and (self._head is not None or self._core.cache.has_waiting)
        if is_concerned and (head := next(self._core.cache.waiting, None)) is not self._head:
            self._head = head
            self._stop.set()
            self._has_changed.set()

    async def run(self) -> None:
        """Keep doing so until cancelled."""
        cache, catalogue = self._core.cache, self._core.catalogue
        try:
            while True:
                await self._has_changed.wait()
                self._has_changed.clear()
                if (head := self._head) is not None and cache.get(head.name) is None and not catalogue.get(head.name).is_simulated:
                    self._stop = threading.Event()
                    held_bytes = sum(each.holding.host_bytes for each in cache.resident)
                    await asyncio.to_thread(self._read, catalogue.get(head.name), held_bytes, self._stop)
        finally:
            self._stop.set()

    def _read(self, spec: ModelSpec, held_bytes: int, stop: threading.Event) -> None:
        # The kernel counts mapped weights as available, but reading over them would stall the models that are still running.
        unused_bytes = min(psutil.virtual_memory().available, machine_memory_bytes()) - held_bytes
        read_files(self._weight_files(spec), int(SPARE_SHARE * unused_bytes), stop)


def read_files(files: Iterable[Path], limit_bytes: int, stop: threading.Event) -> int:
    """Bring the first `limit_bytes` of the files into the page cache, unless `stop` is set first. Return the bytes read. Blocks."""
    left_bytes = limit_bytes
    for path in files:
        with suppress(OSError):  # the load reports a bad file. Outside Linux, sendfile needs a socket
            if not path.is_file():
                continue
            with path.open("rb", buffering=0) as file, Path(os.devnull).open("wb", buffering=0) as null:
                offset = 0
                while left_bytes > 0 and not stop.is_set():
                    if not (sent := os.sendfile(null.fileno(), file.fileno(), offset, min(STEP_BYTES, left_bytes))):
                        break
                    offset, left_bytes = offset + sent, left_bytes - sent
    return limit_bytes - left_bytes
