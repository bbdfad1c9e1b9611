"""How many large requests are received at once."""

import asyncio

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.infra.rpc.receive_limit import LARGE_BYTES, ReceiveLimiter


async def entered(*waits: asyncio.Task[None]) -> list[bool]:
    for _ in range(3):
        await asyncio.sleep(0)
    return [wait.done() for wait in waits]


async def test_concurrent_receives_are_limited_and_waiters_are_served_in_order() -> None:
    gate = ReceiveLimiter(max_concurrency=2, timeout_s=60)
    waits = [asyncio.create_task(gate.acquire()) for _ in range(4)]
    assert await entered(*waits) == [True, True, False, False]
    gate.release()
    assert await entered(*waits) == [True, True, True, False]
    gate.release()
    gate.release()
    assert await entered(*waits) == [True] * 4
    more = [asyncio.create_task(gate.acquire()) for _ in range(2)]
    assert await entered(*more) == [True, False]
    gate.release()
    await more[1]


async def test_large_requests_are_received_two_at_a_time_until_small_ones_arrive() -> None:
    gate = ReceiveLimiter(max_concurrency=4, timeout_s=60)
    waits = [asyncio.create_task(gate.acquire()) for _ in range(9)]
    assert (await entered(*waits)).count(True) == 4
    for size_bytes, received in ((LARGE_BYTES, 4), (LARGE_BYTES, 4), (LARGE_BYTES, 5), (10, 7), (10, 9)):
        gate.release(size_bytes)
        assert (await entered(*waits)).count(True) == received


async def test_a_stalled_request_holds_its_slot_only_for_a_time() -> None:
    gate = ReceiveLimiter(max_concurrency=1, timeout_s=0.05)
    await gate.acquire()
    async with asyncio.timeout(HANG_TIMEOUT_S):
        await gate.acquire()


async def test_a_cancelled_waiter_takes_no_slot() -> None:
    gate = ReceiveLimiter(max_concurrency=1, timeout_s=60)
    await gate.acquire()
    first, second = asyncio.create_task(gate.acquire()), asyncio.create_task(gate.acquire())
    await entered(first, second)
    first.cancel()
    gate.release()
    assert await entered(first, second) == [True, True]
    with pytest.raises(asyncio.CancelledError):
        await first


async def test_a_waiter_cancelled_as_it_gets_a_slot_passes_it_on() -> None:
    gate = ReceiveLimiter(max_concurrency=1, timeout_s=60)
    await gate.acquire()
    first, second = asyncio.create_task(gate.acquire()), asyncio.create_task(gate.acquire())
    await entered(first, second)
    gate.release()
    first.cancel()
    assert await entered(second) == [True]


async def test_a_release_without_an_acquire_adds_no_slot() -> None:
    gate = ReceiveLimiter(max_concurrency=1, timeout_s=60)
    gate.release()
    await gate.acquire()
    second = asyncio.create_task(gate.acquire())
    assert await entered(second) == [False]
    gate.release()
    await second
