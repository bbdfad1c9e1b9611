"""Collect what the parts of the worker's state machine have to tell its caller and the schedulers."""

from collections import deque

from roost.cluster.worker_state import MAX_OUTCOMES, CacheResult, DecisionOutcome, PromptCacheUse
from roost.worker.core.effects import Effect
from roost.worker.core.jobs import Job

MAX_DECISION_ID = 128  # characters; the limit in a report
UNCONFIRMED_S = 30.0  # exceeds the 25 s needed to detect a dead connection (`roost.infra.rpc.channels`), during which writes may be lost


class Outcomes:
    """Buffers up to 4,096 request outcomes (model cache hit, miss or rejection) until the worker reports them to a scheduler.

    If the stream breaks, the recently sent outcomes are sent again on the next one. Schedulers ignore duplicates.
    """

    def __init__(self) -> None:
        self.lookups: dict[CacheResult, int] = {}
        self.all_lookups = 0
        self.dropped = 0
        self._next_expiry_at = 0.0
        self._unsent: deque[DecisionOutcome] = deque()
        self._unconfirmed: deque[tuple[float, DecisionOutcome]] = deque(maxlen=MAX_OUTCOMES)

    def record_lookup(self, result: CacheResult) -> None:
        """Count an accepted request as a model cache hit or miss (`result`), whether or not a scheduler routed it here."""
        self.lookups[result] = self.lookups.get(result, 0) + 1
        self.all_lookups += 1

    def add(self, outcome: DecisionOutcome) -> None:
        """Queue a request's outcome (model cache hit, miss or rejection) for the scheduler.

        If the queue is full, drop and count the oldest. The scheduler reserves worker capacity for a request until it gets the outcome, or
        until a timeout if the outcome was dropped.
        """
        if len(self._unsent) >= MAX_OUTCOMES:
            self._unsent.popleft()
            self.dropped += 1
        self._unsent.append(outcome)

    def unsent(self) -> tuple[DecisionOutcome, ...]:
        return tuple(self._unsent) if self._unsent else ()

    def sent(self, count: int, now: float) -> None:
        """Mark the oldest `count` queued request outcomes (model cache hit, miss or rejection) as sent to the scheduler."""
        if count:
            for _ in range(min(count, len(self._unsent))):
                self._unconfirmed.append((now, self._unsent.popleft()))
            if now >= self._next_expiry_at:
                self._expire(now)

    def stream_lost(self, now: float) -> None:
        """Requeue the recently sent request outcomes after the stream to the scheduler broke, because they may not have arrived."""
        self._expire(now)
        while self._unconfirmed:
            self._unsent.appendleft(self._unconfirmed.pop()[1])
        while len(self._unsent) > MAX_OUTCOMES:
            self._unsent.popleft()
            self.dropped += 1

    def _expire(self, now: float) -> None:
        self._next_expiry_at = now + UNCONFIRMED_S / 4  # expiring in batches is cheaper
        while self._unconfirmed and self._unconfirmed[0][0] < now - UNCONFIRMED_S:
            self._unconfirmed.popleft()


class CoreOutbox:
    """The pending actions, whether a new report is due, and the request outcomes for each scheduler. `WorkerCore.effects` empties it."""

    def __init__(self, outcomes: Outcomes) -> None:
        self.effects: list[Effect] = []
        self.has_changes = False
        self.has_load_changes = False  # a request arrived for a model that is already loaded
        self.outcome_buffers = [outcomes]
        self._outcomes = outcomes

    def count_lookup(self, job: Job) -> None:
        """Count the request as a model cache hit or miss, once. Call this only when the request can no longer move to another worker."""
        if not job.is_counted:
            job.is_counted = True
            self._outcomes.record_lookup(job.cache_result)

    def record_rejection(self, decision_id: str) -> None:
        """Queue a notice to each scheduler that a request was rejected on arrival, or sent back."""
        self.record_outcome(decision_id, CacheResult.REFUSED)
        self.has_changes = True

    def record_outcome(self, decision_id: str, found: CacheResult, use: PromptCacheUse | None = None) -> None:
        """Queue a request's model cache hit, miss or rejection for the next report to each scheduler."""
        if 0 < len(decision_id) <= MAX_DECISION_ID:
            outcome = DecisionOutcome(decision_id, found, use)
            for outcomes in self.outcome_buffers:
                outcomes.add(outcome)
