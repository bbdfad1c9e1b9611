"""Show the progress of a model's download on stderr."""

import asyncio
import math
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

lazy from rich import console, progress  # it would slow every command's start

from roost.cli.runner import print_stderr
from roost.client.client import RoostClient
from roost.client.errors import CallTimedOut
from roost.cluster.errors import RoostError
from roost.cluster.models.sources import is_fetched, is_hub_repository, needs_file_choice
from roost.cluster.models.tiers import StorageTier
from roost.cluster.sizes import format_size

INTERVAL_S: Final = 5.0
REMINDER_S: Final = 30.0  # between the lines about a conversion
POLL_S: Final = 1.0


class DownloadProgress:
    """Prints a model's download progress: one line when a worker starts downloading, then at most one per INTERVAL_S.

    Once all bytes have arrived, it says what the worker does with them. That depends on the model's `source`, which may be unknown.
    """

    def __init__(
        self, model: str, write: Callable[[str], None] = print_stderr, source: str = "", clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._model = model
        self._write = write
        self._source = source
        self._clock = clock
        self._printed_at: dict[str, float] = {}
        self._arrived_at: dict[str, float] = {}
        self._reminded_at = -math.inf

    def show(self, worker: str, done_bytes: int, total_bytes: int) -> None:
        """Print how much of the model a worker has downloaded, unless a line was printed recently. `total_bytes` is 0 if unknown."""
        now = self._clock()
        if 0 < total_bytes <= done_bytes:
            self._show_preparation(now - self._arrived_at.setdefault(worker, now), now)
            return
        self._arrived_at.pop(worker, None)
        if done_bytes and now - self._printed_at.get(worker, -math.inf) >= INTERVAL_S:
            self._printed_at[worker] = now
            total = f" of {format_size(total_bytes)}" if total_bytes else ""
            where = f" on {worker}" if len(self._printed_at) > 1 else ""
            self._write(f"roost: fetching {self._model}{where}: {format_size(done_bytes)}{total}")

    def _show_preparation(self, elapsed_s: float, now: float) -> None:
        if elapsed_s >= POLL_S and now - self._reminded_at >= REMINDER_S:
            self._reminded_at = now
            self._write(f"roost: {self._model} is downloaded; {_preparation(self._source)} ({elapsed_s:.0f} s so far)")


def _preparation(source: str) -> str:
    """Say what follows the download of a source."""
    if not is_fetched(source):
        return "verifying or converting it"
    if is_hub_repository(source) and not needs_file_choice(source):
        return "converting it to GGUF"
    return "verifying it"


@contextmanager
def download_bar(model: str, source: str = "") -> Iterator[Callable[[int, int], None]]:
    """Yield a function that takes the bytes that have arrived and their total. It draws a bar on a terminal, and prints lines elsewhere."""
    if not sys.stderr.isatty():
        yield partial(DownloadProgress(model, source=source).show, "a worker")
        return
    columns = progress.BarColumn(), progress.DownloadColumn(), progress.TransferSpeedColumn(), progress.TimeRemainingColumn()
    with progress.Progress(progress.TextColumn("{task.description}", markup=False), *columns, console=console.Console(stderr=True)) as bar:
        task = bar.add_task(model, total=None)
        lines = DownloadProgress(model, partial(bar.console.out, highlight=False), source)

        def show(done_bytes: int, total_bytes: int) -> None:
            bar.update(task, completed=done_bytes, total=total_bytes or None)
            if 0 < total_bytes <= done_bytes:
                lines.show("a worker", done_bytes, total_bytes)

        yield show


async def with_fetch_progress[T](loading: Awaitable[T], client: RoostClient, model: str, timeout_s: float | None, *, is_shown: bool) -> T:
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
