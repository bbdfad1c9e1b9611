"""Run a handler's first step without a task. Most calls finish in that step, and a task costs as much as a small response."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator
from typing import Final, TypeVar

Handling = TypeVar("Handling", bound=Callable[..., object])
Serving = Coroutine[object, object, None]
_MARK: Final = "is_prompt"


def prompt(handler: Handling) -> Handling:
    """Mark a handler as safe to start outside a task. It may await only futures: timeouts and task groups need a current task."""
    vars(handler)[_MARK] = True
    return handler


def is_prompt(handler: object) -> bool:
    """Return whether the handler is marked with `eager`."""
    return getattr(handler, _MARK, False)


async def rest_of(serving: Serving, awaited: object) -> None:
    """Continue, inside a task, a coroutine that was started outside one and is suspended on `awaited`."""
    await _going_on(serving, awaited)


@types.coroutine
def _going_on(serving: Serving, awaited: object) -> Generator[object, object, None]:
    try:
        while True:
            try:
                heard = yield awaited
            except BaseException as error:  # noqa: BLE001 - cancellation or the future's error: forward it to the coroutine
                awaited = serving.throw(error)
            else:
                awaited = serving.send(heard)
    except StopIteration:
        return
