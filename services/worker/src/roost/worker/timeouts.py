"""Timeouts that stretch on an overloaded machine, so that a lack of CPU is not taken for a fault."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

STEPS: Final = 10  # per timeout; a pause of this process, however long, uses up only one step
TOLERATED_THREADS_PER_CPU: Final = 4.0  # timeouts have this much slack already
MAX_SLOWDOWN: Final = 10.0


def cpu_slowdown(loadavg: Path = Path("/proc/loadavg")) -> float:
    """Return the factor (1-10) by which to stretch timeouts, based on runnable threads per CPU. Return 1 if that is unknown."""
    try:
        runnable = int(loadavg.read_text().split()[3].partition("/")[0])
        cpus = len(os.sched_getaffinity(0))
    except OSError, ValueError, IndexError, AttributeError:
        return 1.0
    return min(MAX_SLOWDOWN, max(1.0, runnable / cpus / TOLERATED_THREADS_PER_CPU))


@asynccontextmanager
async def scaled_timeout(seconds: float, slowdown: Callable[[], float] = cpu_slowdown) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but wait longer while the machine's CPUs are overloaded or this process is paused."""
    loop, step_s = asyncio.get_running_loop(), seconds / STEPS
    timer: asyncio.TimerHandle

    def step(steps_left: int) -> None:
        nonlocal timer
        if steps_left:
            timer = loop.call_later(step_s * slowdown(), step, steps_left - 1)
        else:
            scope.reschedule(loop.time())

    async with asyncio.timeout(None) as scope:
        timer = loop.call_later(step_s, step, STEPS - 1)
        try:
            yield
        finally:
            timer.cancel()
