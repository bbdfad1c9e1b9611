"""Let one server at a time start or stop on each simulated GPU, as a real worker does. Between those, any number may sleep or wake."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

type Step = Callable[[Callable[[], None]], None]
"""Begins a change, and calls its argument at the end."""


@dataclass(eq=False, frozen=True, slots=True)
class _Change:
    server: object
    cards: frozenset[int]
    step: Step
    is_shared: bool


class CardTurns:
    """Runs the changes on each GPU in order of arrival. Those on different GPUs overlap."""

    def __init__(self) -> None:
        self._running: list[_Change] = []
        self._waiting: list[_Change] = []

    def run(self, server: object, cards: tuple[int, ...], step: Step, *, is_shared: bool = False) -> None:
        """Take a step once these GPUs are free, or with `is_shared` once they have only other shared steps."""
        self._waiting.append(_Change(server, frozenset(cards), step, is_shared))
        self._begin_next()

    def stop(self, server: object) -> None:
        """End the turn of a server that is stopped during its start."""
        for change in [each for each in self._running if each.server == server]:
            self._end(change)

    def _end(self, change: _Change) -> None:
        if change in self._running:
            self._running.remove(change)
            self._begin_next()

    def _begin_next(self) -> None:
        while (change := self._next()) is not None:
            self._waiting.remove(change)
            self._running.append(change)
            change.step(partial(self._end, change))

    def _next(self) -> _Change | None:
        for place, change in enumerate(self._waiting):
            ahead = (*self._running, *self._waiting[:place])
            if all(change.cards.isdisjoint(each.cards) or (change.is_shared and each.is_shared) for each in ahead):
                return change
        return None
