"""Divide the worker's disk between sleeping servers' files and downloads. Downloads come first."""

import asyncio
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.driver import EffectDriver
from roost.worker.model_files.store.disk_space import MIN_FREE_BYTES

SPARE_SHARE: Final = 0.05  # of the disk is left for whatever else is written to it
MAX_SPARE_BYTES: Final = 20 * 10**9
STOP_TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.1


class SleepDisk:
    """Promises space in `folder` to servers that have not written their weights yet, and takes it back from sleepers."""

    def __init__(self, driver: EffectDriver, folder: Path, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._folder = folder
        self._clock = clock
        self._promised: dict[Residency, int] = {}
        self._loop: asyncio.AbstractEventLoop | None = None  # set by the first promise
        self._thread = threading.current_thread()

    async def promise(self, residency: Residency, size_bytes: int) -> bool:
        """Return whether a server may write a file of this size."""
        self._loop, self._thread = asyncio.get_running_loop(), threading.current_thread()
        try:
            disk = await asyncio.to_thread(shutil.disk_usage, self._existing_folder())
        except OSError:
            return False
        self._promised = {each: size for each, size in self._promised.items() if each.has_memory and each is not residency}
        owed_bytes = sum(size for each, size in self._promised.items() if not each.file_bytes)
        spare_bytes = MIN_FREE_BYTES + min(MAX_SPARE_BYTES, SPARE_SHARE * disk.total)
        if disk.free - owed_bytes - spare_bytes < size_bytes:
            return False
        self._promised[residency] = size_bytes
        return True

    def make_space(self, size_bytes: int) -> bool:
        """Stop the sleepers whose files a download of this size needs, and return whether there were any. Blocks, in a thread."""
        if self._loop is None or threading.current_thread() is self._thread:
            return False
        with suppress(OSError, TimeoutError):  # the download reports it
            missing_bytes = size_bytes + MIN_FREE_BYTES - shutil.disk_usage(self._existing_folder()).free
            if missing_bytes > 0:
                return asyncio.run_coroutine_threadsafe(self._free(missing_bytes), self._loop).result(STOP_TIMEOUT_S)
        return False

    def _existing_folder(self) -> Path:
        return next(each for each in (self._folder, *self._folder.absolute().parents) if each.exists())

    async def _free(self, missing_bytes: int) -> bool:
        core = self._driver.core
        stopped = []
        for sleeper in core.cache.sleepers.stoppable(self._clock()):
            if missing_bytes > 0 and sleeper.file_bytes:
                missing_bytes -= sleeper.file_bytes
                stopped.append(sleeper)
        if missing_bytes > 0:
            return False
        for sleeper in stopped:
            core.lifecycle.lost(sleeper, self._clock(), Cause("evicted", "a download"))
        self._driver.dispatch()
        async with asyncio.timeout(STOP_TIMEOUT_S):
            while any(each.stage is not Stage.GONE for each in stopped):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        return True
