"""Collect what the parts of the worker's state machine have to tell its caller and the schedulers."""

from roost.cluster.worker_state import CacheResult, DecisionOutcome, PromptCacheUse
from roost.worker.core.effects import Effect
from roost.worker.core.jobs import Job
from roost.worker.core.reporting.outcomes import MAX_DECISION_ID, Outcomes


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
        """Queue a notice to each scheduler that a request was rejected on arrival."""
        self.record_outcome(decision_id, CacheResult.REFUSED)
        self.has_changes = True

    def record_outcome(self, decision_id: str, found: CacheResult, use: PromptCacheUse | None = None) -> None:
        """Queue a request's model cache hit, miss or rejection for the next report to each scheduler."""
        if 0 < len(decision_id) <= MAX_DECISION_ID:
            outcome = DecisionOutcome(decision_id, found, use)
            for outcomes in self.outcome_buffers:
                outcomes.add(outcome)
