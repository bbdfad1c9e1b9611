"""What can be seen of a child from outside."""

from __future__ import annotations

import asyncio
import sys

import pytest

from roost.worker.engines.process.child_process import ChildProcess


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not tell")
@pytest.mark.parametrize(("does", "is_told"), [("import sys; sys.stdin.read()", True), ("while True: pass", False)])
async def test_the_processor_time_of_one_that_waits_is_told_and_of_one_that_would_run_it_is_not(does: str, is_told: bool) -> None:  # noqa: FBT001
    """Where a machine has too much to do, a model that gets no processor for seconds has not stopped working."""
    child = await ChildProcess.spawn([sys.executable, "-c", does], lambda _: None, lambda _: None, environment={})
    try:
        async with asyncio.timeout(60):
            while (child.cpu_ticks() is not None) is not is_told:  # noqa: ASYNC110 - the system tells nobody
                await asyncio.sleep(0)
    finally:
        await child.kill()
