"""The worker's side of vllm/plugin/roost_sleep.py: have vLLM write its weights' files, one for each GPU, and measure them."""

import asyncio
import ctypes
import json
import mmap
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from roost.infra.files import make_folder
from roost.infra.telemetry.logs import get_logger
from roost.worker.engines.command.server_process import ServerProcess
from roost.worker.engines.managed.control_api import ControlApi, ControlError
from roost.worker.engines.managed.endpoints import ControlCall

POLL_S: Final = 0.1
SAMPLED_PAGES: Final = 256  # asking for every page of 16 GB would delay a swap

log = get_logger()


class WeightsFiles:
    """The files of one server, which have no names, in `folder`. `why_not` is set once they cannot be used."""

    def __init__(self, model: str, api: ControlApi, process: ServerProcess, folder: Path) -> None:
        self.why_not = ""
        self._model = model
        self._api = api
        self._process = process
        self._folder = folder
        self._turn = asyncio.Lock()  # the last command decides where the weights go
        self._is_chosen = False  # whether the server may have been told to use the files
        self._is_written = False
        self._paths: list[Path] = []  # under /proc, once the files are written

    async def open(self) -> None:
        """Have the server take its weights' checksums. Call this before its first request."""
        try:
            make_folder(self._folder)
            self._folder = await asyncio.to_thread(self._folder.resolve)
            await self._command("open", self._api.server.check_timeout_s)
        except (OSError, ControlError) as error:
            self._give_up(str(error))

    async def write(self) -> None:
        """Have the next sleeps use the files, and return once they are written or `why_not` is set. Raises ControlError."""
        if self._is_written or self.why_not:
            return
        began_at, self._is_chosen = time.monotonic(), True
        is_writing = await self._command("write")
        while is_writing and not self._is_written:
            await asyncio.sleep(POLL_S)
            is_writing = await self._command("status")
        paths = await asyncio.to_thread(self._find)
        if self._is_chosen and not (self._is_written or self.why_not):
            self._is_written, self._paths = True, paths
            log.info("weights_written", model=self._model, files=len(paths), elapsed_s=round(time.monotonic() - began_at, 3))

    async def remove(self) -> None:
        """Have the next sleeps keep the weights in RAM. Raises ControlError."""
        if self._is_chosen:
            self._is_chosen, self._is_written, self._paths = False, False, []
            await self._command("ram")

    async def _command(self, command: str, timeout_s: float | None = None) -> bool:
        """Send a command to every GPU's process, and return whether any of them is writing."""
        call = ControlCall("/collective_rpc", {"method": "roost_sleep", "args": [command, str(self._folder)]})
        async with self._turn:
            response = await self._api.send(call, timeout_s)
        try:
            states = [(state["error"], state["is_writing"]) for state in json.loads(response)["results"]]
        except (ValueError, LookupError, TypeError) as error:
            raise ControlError(f"POST {call.path} of {self._api.server} has an unexpected format") from error
        for why, _ in states:
            if why:
                self._give_up(str(why))
        return any(is_writing for _, is_writing in states)

    def _give_up(self, why: str) -> None:
        if not self.why_not:
            self.why_not = why
            log.warning("weights_not_written", model=self._model, why=why, effect="this server can keep them only in RAM")

    def _find(self) -> list[Path]:
        paths = []
        for process in self._process.tree():
            with suppress(OSError):
                paths += [link for link in Path(f"/proc/{process.pid}/fd").iterdir() if self._is_ours(link)]
        return paths

    def _is_ours(self, link: Path) -> bool:
        try:
            target = link.readlink()
        except OSError:
            return False
        return target.parent == self._folder  # the folder has nothing else

    def measure(self) -> tuple[int, int]:
        """Return the bytes of the files, and about how many of them are in the page cache. This asks nothing of the server. Blocks."""
        file_bytes = cached_bytes = 0
        for path in filter(self._is_ours, self._paths):
            with suppress(OSError), path.open("rb") as file:
                size_bytes = os.fstat(file.fileno()).st_size
                file_bytes += size_bytes
                cached_bytes += round(size_bytes * cached_share(file.fileno(), size_bytes))
        return file_bytes, cached_bytes


def cached_share(descriptor: int, size_bytes: int) -> float:
    """Return the share of a file's pages that are in the page cache, from a sample. It reads none of them."""
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_ssize_t
    length = ctypes.c_size_t(size_bytes)
    address = libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, ctypes.c_long(0))
    if address == -1:
        return 0.0
    state, cached = ctypes.c_ubyte(), 0
    for sample in range(SAMPLED_PAGES):
        page = (2 * sample + 1) * size_bytes // (2 * SAMPLED_PAGES * mmap.PAGESIZE)
        has_failed = libc.mincore(ctypes.c_void_p(address + page * mmap.PAGESIZE), ctypes.c_size_t(1), ctypes.byref(state))
        if not has_failed and state.value & 1:
            cached += 1
    libc.munmap(ctypes.c_void_p(address), length)
    return cached / SAMPLED_PAGES
