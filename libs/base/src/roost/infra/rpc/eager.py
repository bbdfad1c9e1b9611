"""Start an RPC handler without creating an asyncio task. Most handlers finish without blocking, so the task's cost is avoided."""

import types
from collections.abc import Callable, Coroutine, Generator
from typing import Final

HandlerCoroutine = Coroutine[object, object, None]
_MARK: Final = "is_eager"


def eager[HandlerT: Callable[..., object]](handler: HandlerT) -> HandlerT:
    """Mark an RPC handler to be started without an asyncio task, for speed. The handler must not use timeouts or task groups."""
    vars(handler)[_MARK] = True
    return handler


def is_eager(handler: object) -> bool:
    """Return whether the RPC handler has the `@eager` decorator, which lets the server start it without an asyncio task."""
    return getattr(handler, _MARK, False)


async def resume_in_task(coroutine: HandlerCoroutine, awaited: object) -> None:
    """Continue, inside a task, a coroutine that was started outside one and is suspended on `awaited`."""
    await _drive(coroutine, awaited)


@types.coroutine
def _drive(coroutine: HandlerCoroutine, awaited: object) -> Generator[object, object]:
    try:
        while True:
            try:
                sent_value = yield awaited
            except BaseException as error:  # noqa: BLE001 - cancellation or the future's error: forward it to the coroutine
                awaited = coroutine.throw(error)
            else:
                awaited = coroutine.send(sent_value)
    except StopIteration:
        return
