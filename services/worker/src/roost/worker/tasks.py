"""asyncio helpers: a task group that unwraps single exceptions, and cancellation by event or timeout."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager, suppress


@asynccontextmanager
async def task_scope() -> AsyncIterator[asyncio.TaskGroup]:
    """Open an asyncio.TaskGroup that raises a single exception directly instead of in an ExceptionGroup."""
    try:
        async with asyncio.TaskGroup() as tasks:
            yield tasks
    except BaseExceptionGroup as group:
        if len(group.exceptions) == 1:
            raise group.exceptions[0] from None
        raise


async def until[T](event: asyncio.Event, work: Coroutine[None, None, T]) -> T | None:
    """Run `work` and return its result. If `event` is set first, cancel `work`, wait for it to end and return None."""
    task = asyncio.ensure_future(work)
    waiter = asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait({task, waiter}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiter.cancel()
        if not task.done():
            task.cancel()
            await asyncio.wait({task})
    return None if task.cancelled() else task.result()


async def wait_at_most(timeout_s: float | None, work: Awaitable[object]) -> None:
    """Await `work`, but cancel it and return normally after `timeout_s` seconds (None: no limit)."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await work
