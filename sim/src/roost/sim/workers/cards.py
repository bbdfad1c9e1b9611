"""Make the servers on a simulated worker's GPUs start, sleep and wake one at a time, as a real worker does."""

from collections.abc import Callable
from typing import NamedTuple

from roost.sim.event_queue import EventQueue


class _Change(NamedTuple):
    cards: frozenset[int]
    begin: Callable[[], float]


class CardTurns:
    """Runs the changes on each GPU in order of arrival. Those on different GPUs overlap."""

    def __init__(self, event_queue: EventQueue) -> None:
        self._event_queue = event_queue
        self._taken: set[int] = set()
        self._waiting: list[_Change] = []

    def run(self, cards: tuple[int, ...], begin: Callable[[], float]) -> None:
        """Call `begin` once these GPUs are free. It returns for how many seconds it takes them."""
        if not cards:
            begin()
            return
        self._waiting.append(_Change(frozenset(cards), begin))
        self._release(frozenset())

    def _release(self, cards: frozenset[int]) -> None:
        self._taken -= cards
        awaited: set[int] = set()
        for change in self._waiting.copy():
            if change.cards.isdisjoint(self._taken | awaited):
                self._waiting.remove(change)
                self._taken |= change.cards
                self._event_queue.at(self._event_queue.now + change.begin(), self._release, change.cards)
            else:
                awaited |= change.cards
