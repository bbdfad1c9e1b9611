"""Show the progress of a model's download on stderr."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, TypeVar

from roost.cli.runner import print_stderr
from roost.client.client import RoostClient
from roost.client.errors import CallTimedOut
from roost.cluster.errors import RoostError
from roost.cluster.models.tiers import StorageTier
from roost.cluster.sizes import format_size

INTERVAL_S: Final = 5.0
POLL_S: Final = 1.0

T = TypeVar("T")


class DownloadProgress:
    """Prints a model's download progress: one line when a worker starts downloading, then at most one per INTERVAL_S."""

    def __init__(self, model: str, write: Callable[[str], None] = print_stderr) -> None:
        self._model = model
        self._write = write
        self._printed_at: dict[str, float] = {}

    def show(self, worker: str, done_bytes: int, total_bytes: int) -> None:
        """Print how much of the model a worker has downloaded, unless a line was printed recently. `total_bytes` is 0 if unknown."""
        now = time.monotonic()
        if done_bytes and now - self._printed_at.get(worker, -math.inf) >= INTERVAL_S:
            self._printed_at[worker] = now
            total = f" of {format_size(total_bytes)}" if total_bytes else ""
            where = f" on {worker}" if len(self._printed_at) > 1 else ""
            self._write(f"roost: fetching {self._model}{where}: {format_size(done_bytes)}{total}")


@contextmanager
def download_bar(model: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a function that takes the bytes that have arrived and their total. It draws a bar on a terminal, and prints lines elsewhere."""
    if not sys.stderr.isatty():
        yield partial(DownloadProgress(model).show, "a worker")
        return
    from rich import console, progress  # noqa: PLC0415 - it would slow every command's start

    columns = progress.BarColumn(), progress.DownloadColumn(), progress.TransferSpeedColumn(), progress.TimeRemainingColumn()
    with progress.Progress(progress.TextColumn("{task.description}", markup=False), *columns, console=console.Console(stderr=True)) as bar:
        task = bar.add_task(model, total=None)
        yield lambda done_bytes, total_bytes: bar.update(task, completed=done_bytes, total=total_bytes or None)


async def with_fetch_progress(loading: Awaitable[T], client: RoostClient, model: str, timeout_s: float | None, *, is_shown: bool) -> T:
    """Wait for a model to load, and print its download progress if `is_shown` is set.

    Raises CallTimedOut after `timeout_s` (None: no limit). The timeout restarts for as long as a worker is downloading the model.
    """

    async def follow(limit: asyncio.Timeout) -> None:
        lines = DownloadProgress(model)
        while True:
            await asyncio.sleep(POLL_S)
            with suppress(RoostError):  # the load reports an unreachable cluster
                for worker in (await client.state()).workers:
                    if (stored := worker.state.stored.get(model)) is not None and stored.tier is StorageTier.FETCHING:
                        if timeout_s is not None and not limit.expired():
                            limit.reschedule(asyncio.get_running_loop().time() + timeout_s)
                        if is_shown:
                            lines.show(worker.state.node_id, stored.done_bytes, stored.size_bytes)

    try:
        async with asyncio.timeout(timeout_s) as limit:
            following = asyncio.create_task(follow(limit))
            try:
                return await loading
            finally:
                following.cancel()
    except TimeoutError as error:
        if not limit.expired():
            raise
        raise CallTimedOut("the load", timeout_s or 0.0) from error
