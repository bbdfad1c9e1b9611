"""Buffer the outcomes of scheduling decisions until the scheduler has received them. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from roost.cluster.worker_state import MAX_OUTCOMES, CacheResult, DecisionOutcome

MAX_DECISION_ID = 128  # characters; the limit in a report
UNSURE_S = 30.0  # exceeds the 25 s needed to detect a dead connection (`roost.service.rpc.channels`), during which writes may be lost


class Outcomes:
    """Two FIFO queues of up to 4,096 outcomes each: unsent, and recently sent but unconfirmed.

    Schedulers ignore duplicate outcomes, so unconfirmed ones are resent on the next stream.
    """

    def __init__(self) -> None:
        self.lookups: dict[CacheResult, int] = {}
        self.all_lookups = 0
        self.dropped = 0
        self._forgets_at = 0.0
        self._unsent: deque[DecisionOutcome] = deque()
        self._unsure: deque[tuple[float, DecisionOutcome]] = deque(maxlen=MAX_OUTCOMES)

    def looked_up(self, result: CacheResult) -> None:
        """Count the cache lookup of an accepted request, whether or not a scheduler routed it."""
        self.lookups[result] = self.lookups.get(result, 0) + 1
        self.all_lookups += 1

    def arrived(self, outcome: DecisionOutcome) -> None:
        """Queue an outcome for sending. If the queue is full, drop and count the oldest; its reservation expires in the scheduler."""
        if len(self._unsent) >= MAX_OUTCOMES:
            self._unsent.popleft()
            self.dropped += 1
        self._unsent.append(outcome)

    def unsent(self) -> tuple[DecisionOutcome, ...]:
        return tuple(self._unsent) if self._unsent else ()

    def sent(self, count: int, now: float) -> None:
        """Mark the first `count` unsent outcomes as written to the stream."""
        if count:
            for _ in range(min(count, len(self._unsent))):
                self._unsure.append((now, self._unsent.popleft()))
            if now >= self._forgets_at:
                self._forget(now)

    def stream_lost(self, now: float) -> None:
        """Move the unconfirmed outcomes back to the front of the unsent queue."""
        self._forget(now)
        again: Iterable[DecisionOutcome] = [outcome for _, outcome in self._unsure]
        self._unsure.clear()
        self._unsent.extendleft(reversed(list(again)))
        while len(self._unsent) > MAX_OUTCOMES:
            self._unsent.popleft()
            self.dropped += 1

    def _forget(self, now: float) -> None:
        self._forgets_at = now + UNSURE_S / 4  # expiring in batches is cheaper
        while self._unsure and self._unsure[0][0] < now - UNSURE_S:
            self._unsure.popleft()
