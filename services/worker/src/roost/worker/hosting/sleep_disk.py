"""Divide the worker's disk, and its --disk-budget, between servers' files for sleep and downloads. Downloads come first."""

import asyncio
import shutil
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from roost.worker.core.cache.residency import Cause, Residency, Stage
from roost.worker.driver import EffectDriver
from roost.worker.model_files.store.disk_space import MIN_FREE_BYTES
from roost.worker.model_files.store.inventory import stored_files

SPARE_SHARE: Final = 0.05  # of the disk is left for whatever else is written to it
MAX_SPARE_BYTES: Final = 20 * 10**9
STOP_TIMEOUT_S: Final = 600.0  # a sleeper's stop waits for any start on its GPU
POLL_S: Final = 0.1
RAM_FILE_SYSTEMS: Final = ("tmpfs", "ramfs")


class _Promise(NamedTuple):
    size_bytes: int
    delete: Callable[[], Awaitable[None]]  # the file, if its server is awake


class SleepDisk:
    """Promises space in `models_dir` to servers that have not written their weights yet, and takes it back for downloads.

    A `budget_bytes` of 0 is no limit. `is_in_ram` says whether the files would be on a tmpfs.
    """

    def __init__(self, driver: EffectDriver, models_dir: Path, budget_bytes: int, clock: Callable[[], float]) -> None:
        self._driver = driver
        self._models_dir = models_dir
        self._budget_bytes = budget_bytes
        self._clock = clock
        self._promised: dict[Residency, _Promise] = {}
        self._loop: asyncio.AbstractEventLoop | None = None  # set by the first promise
        self._thread = threading.current_thread()
        self.is_in_ram = False  # known from the first promise on

    @property
    def allows_early_write(self) -> bool:
        """Whether a file may be written before its sleep. Only a sleep reserves RAM, and a download's size may still be unknown."""
        return not (self.is_in_ram or self._driver.core.tiers.fetches)

    async def promise(self, residency: Residency, size_bytes: int, delete: Callable[[], Awaitable[None]]) -> bool:
        """Return whether a server may write a file of this size. A download may later call `delete`."""
        try:
            if self._loop is None:
                self.is_in_ram = await asyncio.to_thread(_is_in_ram, self._existing_folder())
            self._loop, self._thread = asyncio.get_running_loop(), threading.current_thread()
            disk = await asyncio.to_thread(shutil.disk_usage, self._existing_folder())
            fetched_bytes = await asyncio.to_thread(self._fetched_bytes)
        except OSError:
            return False
        self._promised = {each: promise for each, promise in self._promised.items() if each.has_memory and each is not residency}
        owed_bytes = sum(promise.size_bytes for each, promise in self._promised.items() if not each.file_bytes)
        owed_bytes += sum(max(0, each.total_bytes - each.done_bytes) for each in self._driver.core.tiers.fetches.values())
        spare_bytes = MIN_FREE_BYTES + min(MAX_SPARE_BYTES, SPARE_SHARE * disk.total)
        if disk.free - owed_bytes - spare_bytes < size_bytes:
            return False
        if self._budget_bytes and fetched_bytes + self._written_bytes() + owed_bytes + size_bytes > self._budget_bytes:
            return False
        self._promised[residency] = _Promise(size_bytes, delete)
        return True

    def make_space(self, size_bytes: int) -> bool:
        """Delete the files whose space a download of this size needs, and return whether there were any. Blocks, in a thread."""
        return self._take_back(lambda _: size_bytes + MIN_FREE_BYTES - shutil.disk_usage(self._existing_folder()).free)

    def fit_budget(self, size_bytes: int) -> bool:
        """Like `make_space`, for the disk budget."""
        if not self._budget_bytes:
            return False
        return self._take_back(lambda written_bytes: self._fetched_bytes() + written_bytes + size_bytes - self._budget_bytes)

    def _take_back(self, missing_beside: Callable[[int], int]) -> bool:
        """Free the bytes that the callback returns, given those of all the files for sleep."""
        if self._loop is None or threading.current_thread() is self._thread:
            return False
        with suppress(OSError, TimeoutError):  # the download reports it
            if (missing_bytes := missing_beside(self._written_bytes())) > 0:
                return asyncio.run_coroutine_threadsafe(self._free(missing_bytes), self._loop).result(STOP_TIMEOUT_S)
        return False

    def _written_bytes(self) -> int:
        return sum(each.file_bytes for each in self._promised.copy() if each.has_memory)  # any thread may ask

    def _fetched_bytes(self) -> int:
        return sum(each.size_bytes for each in stored_files(self._models_dir)) if self._budget_bytes else 0

    def _existing_folder(self) -> Path:
        folder = (self._models_dir / "sleep").absolute()
        return next(each for each in (folder, *folder.parents) if each.exists())

    async def _free(self, missing_bytes: int) -> bool:
        """Stop sleepers, from the one that is worth least, and then delete awake servers' files. Do nothing if all would not suffice."""
        core = self._driver.core
        awake = sorted([each for each in self._promised if each.stage is Stage.READY], key=lambda each: each.last_use)
        chosen = []
        for server in (*core.cache.sleepers.stoppable(self._clock()), *awake):
            if missing_bytes > 0 and server.file_bytes:
                missing_bytes -= server.file_bytes
                chosen.append(server)
        if missing_bytes > 0:
            return False
        stopped = [each for each in chosen if each.stage is Stage.ASLEEP]
        deletions = [self._promised[each].delete for each in chosen if each.stage is Stage.READY]
        for sleeper in stopped:
            core.lifecycle.lost(sleeper, self._clock(), Cause("evicted", "a download"))
        self._driver.dispatch()
        async with asyncio.timeout(STOP_TIMEOUT_S):
            await asyncio.gather(*(delete() for delete in deletions))
            while any(each.stage is not Stage.GONE for each in stopped):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        return any(each.stage is Stage.GONE or not each.file_bytes for each in chosen)


def _is_in_ram(folder: Path) -> bool:
    """Return whether a folder's files take RAM. Of the mounts above it, the deepest and then the latest counts."""
    folder = folder.resolve()
    mounts = [each for each in psutil.disk_partitions(all=True) if folder.is_relative_to(each.mountpoint)]
    mounts.sort(key=lambda each: len(each.mountpoint))
    return bool(mounts) and mounts[-1].fstype in RAM_FILE_SYSTEMS
