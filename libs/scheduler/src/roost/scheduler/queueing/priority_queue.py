"""A bounded priority queue with aging, FIFO among equal priorities.

An item's effective priority is `priority + waited / aging_s`, capped at 9. Below 9 all items age equally, so they are sorted once by
`priority * aging_s - arrival`. An item that reaches 9 moves to a second list, sorted by arrival. Time already spent in another queue counts
toward aging, but not toward that arrival order.

Invariants: no item is lost or served twice. Nothing starves: once an item reaches 9, no later arrival is served before it while both are
ready.
"""

from collections.abc import Callable
from dataclasses import dataclass

from roost.cluster.errors import NoCapacity
from roost.cluster.names import PRIORITIES, check_priority
from roost.scheduler.state.sorted_list import Ordered, ordered

TOP_PRIORITY = PRIORITIES - 1
RETRY_AFTER_S = 1.0  # a full queue advances within about one service time

_EMPTY_DEPTHS = (0,) * PRIORITIES


@dataclass(frozen=True, slots=True)
class QueueHandle:
    """Identifies a pushed item, so that it can be removed."""

    number: int


@dataclass(slots=True)
class _Waiting[T]:
    item: T
    priority: int
    urgency_s: float  # priority * aging_s - arrival; higher is served first
    is_at_top: bool


class PriorityQueue[T]:
    """A bounded priority queue with aging. Times are in seconds and must not decrease."""

    def __init__(self, *, capacity: int, aging_s: float = 10.0) -> None:
        if capacity < 1 or aging_s <= 0:
            raise ValueError("capacity must be 1 or more and aging_s above 0")
        self._capacity = capacity
        self._aging_s = aging_s
        self._waiting: dict[int, _Waiting[T]] = {}
        self._top: Ordered[int] = ordered()  # ticket numbers of items at 9, by arrival
        self._aging: Ordered[tuple[float, int]] = ordered()  # (-urgency_s, ticket number) of all others
        self._depths = [0] * PRIORITIES
        self._next_number = 0

    def push(self, item: T, priority: int, now: float, waited_s: float = 0.0) -> QueueHandle:
        """Add an item. `waited_s` is time already spent in another queue, and counts toward aging.

        Raises NoCapacity if the queue is full, or InvalidField if the priority is not 0-9.
        """
        check_priority(priority)
        if len(self._waiting) >= self._capacity:
            raise NoCapacity(f"{self._capacity} requests are waiting and the queue is full", RETRY_AFTER_S)
        number = self._next_number
        self._next_number += 1
        urgency_s = priority * self._aging_s - (now - waited_s)
        waiting = _Waiting(item, priority, urgency_s, is_at_top=self._is_at_top(urgency_s, priority, now))
        self._waiting[number] = waiting
        self._depths[priority] += 1
        if waiting.is_at_top:
            self._top.add(number)
        else:
            self._aging.add((-waiting.urgency_s, number))
        return QueueHandle(number)

    def pop(self, now: float, ready: Callable[[T], bool] | None = None) -> T | None:
        """Remove and return the first item for which `ready(item)` holds, or None. Each skipped item costs O(1)."""
        self._promote(now)
        for number in self._top:
            if ready is None or ready(self._waiting[number].item):
                return self._take(number)
        for _, number in self._aging:
            if ready is None or ready(self._waiting[number].item):
                return self._take(number)
        return None

    def first(self, now: float) -> tuple[QueueHandle, T] | None:
        """Return the first item's handle and the item without removing it, or None if the queue is empty."""
        self._promote(now)
        if not (self._top or self._aging):
            return None
        number = self._top[0] if self._top else self._aging[0][1]
        return QueueHandle(number), self._waiting[number].item

    def remove(self, handle: QueueHandle) -> bool:
        """Remove an item. Return False if it is no longer queued."""
        if handle.number not in self._waiting:
            return False
        self._take(handle.number)
        return True

    def ahead_of(self, priority: int, now: float, waited_s: float = 0.0) -> int:
        """Count the items that would be ahead of a new item with these arguments, including any that `pop` might skip."""
        self._promote(now)
        urgency_s = priority * self._aging_s - (now - waited_s)
        if self._is_at_top(urgency_s, priority, now):
            return len(self._top)
        return len(self._top) + self._aging.bisect_right((-urgency_s, self._next_number))

    def position(self, handle: QueueHandle, now: float) -> int:
        """Count the items ahead of this one in the queue, including any that `pop` might skip. Return 0 if it is no longer queued."""
        self._promote(now)
        waiting = self._waiting.get(handle.number)
        if waiting is None:
            return 0
        if waiting.is_at_top:
            return self._top.bisect_right(handle.number) - 1
        return len(self._top) + self._aging.bisect_right((-waiting.urgency_s, handle.number)) - 1

    def depth_by_priority(self) -> tuple[int, ...]:
        """Count the queued items by original priority, indexed 0-9."""
        return tuple(self._depths) if self._waiting else _EMPTY_DEPTHS

    def __len__(self) -> int:
        return len(self._waiting)

    def _is_at_top(self, urgency_s: float, priority: int, now: float) -> bool:
        return priority >= TOP_PRIORITY or urgency_s >= TOP_PRIORITY * self._aging_s - now

    def _promote(self, now: float) -> None:
        """Move items whose priority has risen to the maximum (9) through waiting into a FIFO list that is served before all others."""
        while self._aging and -self._aging[0][0] >= TOP_PRIORITY * self._aging_s - now:
            _, number = self._aging.pop(0)
            self._waiting[number].is_at_top = True
            self._top.add(number)

    def _take(self, number: int) -> T:
        waiting = self._waiting.pop(number)
        self._depths[waiting.priority] -= 1
        if waiting.is_at_top:
            self._top.remove(number)
        else:
            self._aging.remove((-waiting.urgency_s, number))
        return waiting.item
