"""Make the servers on a simulated worker's GPUs start, sleep and wake one at a time, as a real worker does."""

from collections.abc import Callable
from dataclasses import dataclass

from roost.sim.event_queue import EventQueue


@dataclass(eq=False, frozen=True, slots=True)
class _Change:
    server: int
    cards: frozenset[int]
    begin: Callable[[], float]


class CardTurns:
    """Runs the changes on each GPU in order of arrival. Those on different GPUs overlap."""

    def __init__(self, event_queue: EventQueue) -> None:
        self._event_queue = event_queue
        self._running: list[_Change] = []
        self._waiting: list[_Change] = []

    def run(self, server: int, cards: tuple[int, ...], begin: Callable[[], float]) -> None:
        """Call `begin` once these GPUs are free. It returns for how many seconds it takes them."""
        if not cards:
            begin()
            return
        self._waiting.append(_Change(server, frozenset(cards), begin))
        self._begin_next()

    def stop(self, server: int) -> None:
        """End the turn of a server that is stopped during its start."""
        for change in [each for each in self._running if each.server == server]:
            self._end(change)

    def _end(self, change: _Change) -> None:
        if change in self._running:
            self._running.remove(change)
            self._begin_next()

    def _begin_next(self) -> None:
        taken = {card for each in self._running for card in each.cards}
        for change in self._waiting.copy():
            if change.cards.isdisjoint(taken):
                self._waiting.remove(change)
                self._running.append(change)
                self._event_queue.at(self._event_queue.now + change.begin(), self._end, change)
            taken |= change.cards
