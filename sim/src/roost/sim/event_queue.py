"""The event queue and virtual clock that drive a simulation.

Time never goes backwards. Events due at the same time run in the order they were scheduled, and request arrivals run last.
"""

from collections.abc import Callable
from heapq import heappop, heappush

type EventCallback[T] = Callable[[T], None]

SOON_S = 0.01  # most events are messages due within this time; a separate heap keeps them from sifting past all long-running requests
_LAST = 1 << 60  # larger than any sequence number, so that arrivals run after other events with the same time

_ScheduledEvent = tuple[float, int, Callable[..., None], object]


class EventQueue:
    """Runs callbacks in virtual time, in seconds since the start of the run. Warm-up uses negative times. Not thread-safe."""

    __slots__ = ("_later", "_sequence", "_soon", "handled", "now")

    def __init__(self, begins_at: float = 0.0) -> None:
        self.now = begins_at
        self.handled = 0  # events run so far
        self._soon: list[_ScheduledEvent] = []
        self._later: list[_ScheduledEvent] = []
        self._sequence = 0

    def at[T](self, when: float, callback: EventCallback[T], argument: T) -> None:
        """Schedule `callback(argument)` at `when`, or now if that time has passed."""
        self._sequence += 1
        now = self.now
        # `max` would double this method's time
        heappush(self._soon if when < now + SOON_S else self._later, (when if when > now else now, self._sequence, callback, argument))  # noqa: FURB136

    def arrival[T](self, when: float, callback: EventCallback[T], argument: T) -> None:
        """Schedule a request arrival, which runs after all other events due at the same time."""
        self._sequence += 1
        heappush(self._soon, (max(self.now, when), _LAST + self._sequence, callback, argument))

    def run_until(self, end: float, is_over: Callable[[], bool] | None = None, *, check_every: int = 1) -> None:
        """Run events until time `end`, or until `is_over()` returns True. That is checked every `check_every` events."""
        soon, later, pop, handled = self._soon, self._later, heappop, self.handled
        next_check = handled + check_every
        while True:
            due = soon or later
            if soon and later:
                first, other = soon[0], later[0]
                if other[0] < first[0] or (other[0] == first[0] and other[1] < first[1]):
                    due = later
            if not due or due[0][0] > end:
                break
            self.now, _, callback, argument = pop(due)
            callback(argument)
            handled += 1
            if handled >= next_check:
                self.handled = handled
                next_check = handled + check_every
                if is_over is not None and is_over():
                    return
        self.handled = handled
        if end > self.now and (due or end <= 0):
            self.now = end
