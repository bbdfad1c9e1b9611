"""Timeouts that stretch on an overloaded machine."""

import asyncio
import os
import time

import pytest

from roost.worker.timeouts import MAX_SLOWDOWN, cpu_slowdown, scaled_timeout


async def test_work_that_never_ends_times_out():
    with pytest.raises(TimeoutError):
        async with scaled_timeout(0.01):
            await asyncio.Event().wait()


async def test_a_pause_of_the_process_does_not_count():
    async with scaled_timeout(0.05):
        time.sleep(0.2)  # noqa: ASYNC251 - the pause
        for _ in range(3):
            await asyncio.sleep(0)


async def test_a_slowdown_stretches_the_timeout():
    async with scaled_timeout(0.01, lambda: 1000.0):
        await asyncio.sleep(0.1)


@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="needs Linux")
@pytest.mark.parametrize(("per_cpu", "slowdown"), [(1, 1.0), (12, 3.0), (1000, MAX_SLOWDOWN)])
def test_the_slowdown_follows_the_runnable_threads_per_cpu(tmp_path, per_cpu, slowdown):
    loadavg = tmp_path / "loadavg"
    assert cpu_slowdown(loadavg) == 1.0
    loadavg.write_text(f"0.1 0.1 0.1 {per_cpu * len(os.sched_getaffinity(0))}/99999 1\n")
    assert cpu_slowdown(loadavg) == slowdown
