"""The gossip node's timers: a heap of deadlines, at most one per key. Cancelled and replaced entries are removed lazily."""

import heapq

TimerKey = tuple[str, str | int]  # the timer's kind, and its member name or sequence number

_REBUILD_ABOVE = 64  # smaller heaps are not worth compacting


class Timers:
    """Deadlines by key. Equal deadlines fire in the order they were set."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, TimerKey]] = []
        self._deadlines: dict[TimerKey, tuple[float, int]] = {}
        self._tickets = 0

    def set(self, key: TimerKey, deadline: float) -> None:
        """Set the deadline of `key`, replacing any previous one."""
        self._tickets += 1
        self._deadlines[key] = (deadline, self._tickets)
        heapq.heappush(self._heap, (deadline, self._tickets, key))
        if len(self._heap) > _REBUILD_ABOVE and len(self._heap) > 2 * len(self._deadlines):
            self._heap = [(due, ticket, known) for known, (due, ticket) in self._deadlines.items()]
            heapq.heapify(self._heap)

    def cancel(self, key: TimerKey) -> None:
        self._deadlines.pop(key, None)

    def clear(self) -> None:
        self._heap.clear()
        self._deadlines.clear()

    def deadline(self, key: TimerKey) -> float | None:
        entry = self._deadlines.get(key)
        return None if entry is None else entry[0]

    def next(self) -> float | None:
        """Return the earliest deadline, or None if no timer is set."""
        heap = self._heap
        while heap:
            deadline, ticket, key = heap[0]
            current = self._deadlines.get(key)
            if current is not None and current[1] == ticket:
                return deadline
            heapq.heappop(heap)
        return None

    def pop_due(self, now: float) -> TimerKey | None:
        """Remove and return the earliest key that is due at `now`, or None."""
        deadline = self.next()
        if deadline is None or deadline > now:
            return None
        _, _, key = heapq.heappop(self._heap)
        del self._deadlines[key]
        return key

    def __len__(self) -> int:
        return len(self._deadlines)
