"""Handlers that answer nearly every call without waiting: their first step needs no task, which costs as much as a small answer."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator
from typing import Final, TypeVar

Handling = TypeVar("Handling", bound=Callable[..., object])
Serving = Coroutine[object, object, None]
_MARK: Final = "is_prompt"


def prompt(handler: Handling) -> Handling:
    """Marks one that awaits nothing but futures: whatever asks for the current task, as timeouts and task groups do, finds none there."""
    vars(handler)[_MARK] = True
    return handler


def is_prompt(handler: object) -> bool:
    """Whether it was marked so."""
    return getattr(handler, _MARK, False)


async def rest_of(serving: Serving, awaited: object) -> None:
    """For a task: the rest of a coroutine whose first step was taken outside of one, and led to waiting for `awaited`."""
    await _going_on(serving, awaited)


@types.coroutine
def _going_on(serving: Serving, awaited: object) -> Generator[object, object, None]:
    try:
        while True:
            try:
                heard = yield awaited
            except BaseException as error:  # noqa: BLE001 - a cancellation, or what the future ended with: the coroutine's own affair
                awaited = serving.throw(error)
            else:
                awaited = serving.send(heard)
    except StopIteration:
        return
