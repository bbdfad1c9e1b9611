"""Successive waits that share one timer."""

import asyncio
from collections.abc import AsyncIterator, Awaitable

import pytest

from roost.gateway.router.failover_check import DeadlineTimer


@pytest.fixture
async def timer() -> AsyncIterator[DeadlineTimer]:
    made = DeadlineTimer()
    yield made
    made.close()


async def respond(after: asyncio.Future[None] | None = None) -> str:
    if after is not None:
        await after
    return "yes"


async def wait(timer: DeadlineTimer, response: Awaitable[str], until: float) -> str:
    with timer.until(until):
        return await response


async def test_each_wait_has_its_own_deadline(timer: DeadlineTimer) -> None:
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    assert await wait(timer, respond(), began_at + 0.02) == "yes"
    with pytest.raises(TimeoutError):
        await wait(timer, respond(loop.create_future()), began_at + 0.1)
    assert loop.time() >= began_at + 0.1
    with pytest.raises(TimeoutError):  # sooner than the timer that is set
        await wait(timer, respond(loop.create_future()), loop.time())
    assert await wait(timer, respond(), loop.time() + 60) == "yes"


async def test_a_cancelled_wait_raises_no_timeout(timer: DeadlineTimer) -> None:
    loop = asyncio.get_running_loop()
    waiting = asyncio.create_task(wait(timer, respond(loop.create_future()), loop.time() + 60))
    loop.call_soon(waiting.cancel)
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def test_a_timeout_leaves_no_cancellation_behind(timer: DeadlineTimer) -> None:
    loop = asyncio.get_running_loop()
    with pytest.raises(TimeoutError):
        await wait(timer, respond(loop.create_future()), loop.time())
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    async with asyncio.timeout(60):
        assert await wait(timer, respond(), loop.time() + 60) == "yes"
