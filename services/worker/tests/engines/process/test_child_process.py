"""Observing a child process from its parent."""

import asyncio
import sys

import pytest

from roost.worker.engines.process.child_process import ChildProcess


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not tell")
@pytest.mark.parametrize(("code", "is_reported"), [("import sys; sys.stdin.read()", True), ("while True: pass", False)])
async def test_cpu_time_is_reported_for_a_sleeping_process_but_not_a_runnable_one(code: str, is_reported: bool) -> None:  # noqa: FBT001
    """On an overloaded machine, a model process that gets no CPU for seconds has not stalled."""
    child = await ChildProcess.spawn([sys.executable, "-c", code], lambda _: None, lambda _: None, environment={})
    try:
        async with asyncio.timeout(60):
            while (child.cpu_ticks() is not None) is not is_reported:  # noqa: ASYNC110 - the kernel sends no notification
                await asyncio.sleep(0)
    finally:
        await child.kill()


async def test_cpu_time_is_reported_on_a_system_without_proc(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("roost.worker.engines.process.child_process.PROC", tmp_path / "absent")
    child = await ChildProcess.spawn([sys.executable, "-c", "while True: pass"], lambda _: None, lambda _: None, environment={})
    try:
        async with asyncio.timeout(60):
            while not child.cpu_ticks():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    finally:
        await child.kill()
