"""Read the next model's weights and saved conversations into the page cache, while it waits for another model to free its memory."""

import asyncio
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from roost.cluster.model_spec import ModelSpec
from roost.infra.process.memory_limit import machine_memory_bytes
from roost.worker.conversations.store import ConversationStore
from roost.worker.core.cache.residency import Stage, StartLoad
from roost.worker.core.effects import ExpectLoad
from roost.worker.driver import EffectDriver

STEP_BYTES: Final = 16 * 1024 * 1024  # between checks for the end of the wait
MAX_CONVERSATIONS: Final = 4  # the model's most recent ones, as many as it usually has slots
USABLE_SHARE: Final = 0.9  # of the RAM that nothing uses


class ReadAhead:
    """Reads for the load at the head of the queue, or else for the one that a scheduler has announced, until a load starts.

    `weight_files` may block.
    """

    def __init__(self, driver: EffectDriver, weight_files: Callable[[ModelSpec], Sequence[Path]], conversations: ConversationStore) -> None:
        self._core = driver.core
        self._weight_files = weight_files
        self._conversations = conversations
        self._is_announced = False
        self._next = ""
        self._has_changed = asyncio.Event()
        self._stop = threading.Event()
        driver.add_observer(self._expect, ExpectLoad)
        driver.add_observer(lambda _: self._follow_waiting(), StartLoad)
        driver.watch_waiting_loads(self._follow_waiting)

    def _expect(self, effect: ExpectLoad) -> None:
        if not self._core.cache.has_waiting:
            self._read_next(effect.model, is_announced=True)

    def _follow_waiting(self) -> None:
        cache = self._core.cache
        if (head := next(cache.waiting, None)) is not None:
            if head.model != self._next:
                self._read_next(head.model)
        elif self._next and (not self._is_announced or any(each.stage is Stage.LOADING for each in cache.resident)):
            self._read_next("")

    def _read_next(self, name: str, *, is_announced: bool = False) -> None:
        self._next, self._is_announced = name, is_announced
        self._stop.set()
        self._has_changed.set()

    async def run(self) -> None:
        """Keep doing so until cancelled."""
        cache, catalogue = self._core.cache, self._core.catalogue
        try:
            while True:
                await self._has_changed.wait()
                self._has_changed.clear()
                name = self._next
                if name in catalogue and not cache.replicas(name) and not catalogue.get(name).is_simulated:
                    self._stop = threading.Event()
                    held_bytes = sum(each.holding.host_bytes for each in cache.resident)
                    saved = self._conversations.open_latest(name, MAX_CONVERSATIONS)
                    await asyncio.to_thread(self._read, catalogue.get(name), saved, held_bytes, self._stop)
        finally:
            self._stop.set()

    def _read(self, spec: ModelSpec, saved: Sequence[int], held_bytes: int, stop: threading.Event) -> None:
        """Read a model's weights and then the `saved` files, which are closed afterwards."""
        try:
            # The kernel counts mapped weights as available, but reading over them would stall the models that are still running.
            unused_bytes = min(psutil.virtual_memory().available, machine_memory_bytes()) - held_bytes
            left_bytes = int(USABLE_SHARE * unused_bytes)
            left_bytes -= read_files(self._weight_files(spec), left_bytes, stop)
            for descriptor in saved:
                left_bytes -= _read_file(descriptor, left_bytes, stop)
        finally:
            for descriptor in saved:
                os.close(descriptor)


def read_files(files: Iterable[Path], limit_bytes: int, stop: threading.Event) -> int:
    """Bring the first `limit_bytes` of the files into the page cache, unless `stop` is set first. Return the bytes read. Blocks."""
    left_bytes = limit_bytes
    for path in files:
        with suppress(OSError):  # the load reports a bad file
            if path.is_file():
                with path.open("rb", buffering=0) as file:
                    left_bytes -= _read_file(file.fileno(), left_bytes, stop)
    return limit_bytes - left_bytes


def _read_file(descriptor: int, limit_bytes: int, stop: threading.Event) -> int:
    offset = 0
    with suppress(OSError), Path(os.devnull).open("wb", buffering=0) as null:  # outside Linux, sendfile needs a socket
        while offset < limit_bytes and not stop.is_set():
            if not (sent := os.sendfile(null.fileno(), descriptor, offset, min(STEP_BYTES, limit_bytes - offset))):
                break
            offset += sent
    return offset
