"""End a start at `--load-timeout`, or earlier if it hangs and another model needs its memory."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from roost.cluster.errors import ModelLoadFailed
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Residency
from roost.worker.core.worker_core import WorkerCore
from roost.worker.engines.logs import ModelLogs
from roost.worker.hosting.gpu_turns import GpuTurns

HANG_CHECK_S = 5.0


class StartTimeouts:
    """Keeps the deadline of each load in progress."""

    def __init__(self, core: WorkerCore, turns: GpuTurns, logs: ModelLogs, clock: Callable[[], float], load_timeout_s: float) -> None:
        self._core = core
        self._turns = turns
        self._logs = logs
        self._clock = clock
        self._load_timeout_s = load_timeout_s
        self._loading: dict[Residency, asyncio.Timeout] = {}
        self._idle_starts: dict[Replica, float] = {}  # for how many seconds each starting server has shown no sign of work
        self._strikes: Counter[str] = Counter()  # by model: its starts that were given up as hung, since the last punctual one

    @property
    def is_busy(self) -> bool:
        """Whether a model is loading."""
        return bool(self._loading)

    @asynccontextmanager
    async def limit(self, residency: Residency) -> AsyncIterator[None]:
        """Limit the time of the load in the block. Raises ModelLoadFailed once it is over."""
        watching = asyncio.create_task(self._end_if_hung(residency), name=f"start of {residency.replica}")
        try:
            async with asyncio.timeout(self._load_timeout_s) as self._loading[residency]:
                yield
        except TimeoutError:
            why, output = f"the load timed out after {self._load_timeout_s:g} s (--load-timeout)", self._logs.get(residency.replica)
            why = watching.result() if watching.done() else why
            raise ModelLoadFailed(residency.model, why if output is None else output.with_last_lines(why)) from None
        finally:
            watching.cancel()
            del self._loading[residency]
            self._idle_starts.pop(residency.replica, None)
        if not self._core.expected.remaining_start(residency, self._clock()).is_overdue:
            del self._strikes[residency.model]

    def discount_download(self, replica: Replica, seconds: float) -> None:
        """Take time that a starting server spent on other work, such as a download, out of its load time and timeout."""
        for residency, timeout in self._loading.items():
            if residency.replica == replica and not timeout.expired():
                residency.load_started_at += seconds
                timeout.reschedule((timeout.when() or 0.0) + seconds)

    def set_idle_start(self, replica: Replica, seconds: float) -> None:
        """Record for how long a starting server has been seen to do nothing. An idle one makes nobody wait for its GPUs' turn."""
        self._idle_starts[replica] = seconds
        for residency in self._loading:
            if seconds and residency.replica == replica:
                self._turns.give_up(residency)

    async def _end_if_hung(self, residency: Residency) -> str:
        """Wait until a load seems to hang and another one needs its memory. Then let it time out, and return why."""
        expected, waiting = self._core.expected, None
        while waiting is None or self._loading[residency].expired():
            await asyncio.sleep(HANG_CHECK_S)
            now, idle_s = self._clock(), self._idle_starts.get(residency.replica, 0.0)
            if expected.is_hung(residency, now, idle_s=idle_s, strikes=self._strikes[residency.model]):
                overdue = [each for each in self._loading if expected.remaining_start(each, now).is_overdue]
                waiting = self._core.cache.held_up_by(residency, overdue, now)
        self._strikes[residency.model] += 1
        self._loading[residency].reschedule(0.0)
        return (
            f"its start seemed to hang, and was ended after {now - residency.load_started_at:.0f} s because another model needs its memory"
        )
