"""Keep the scheduler's available workers, wait estimates, reserved slots and failure backoffs in sync with worker reports.

Invariants: a report is fully applied before the next request is routed. Releasing a reserved slot updates that worker's request count.
"""

import math
from collections.abc import Iterable, Mapping

from roost.cluster.replica import Replica
from roost.cluster.rng import Rng
from roost.cluster.view import ClusterView, WorkerEntry
from roost.cluster.worker_state import NOTHING_FAILS, DecisionOutcome, ReportDelta
from roost.scheduler.cost.estimates import LearnedSnapshot, WaitEstimator
from roost.scheduler.state.failures import Backoffs, FailureTracker
from roost.scheduler.state.fleet import Fleet
from roost.scheduler.state.reservations import Reservation, Reservations
from roost.scheduler.tuning.rules import RuleSwitches
from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning

ReadySince = tuple[tuple[str, tuple[tuple[Replica, float], ...]], ...]
"""The times at which replicas were seen to become ready, by worker."""


class StateTracker:
    """Applies worker reports to the scheduler's state.

    A request routed to a worker reserves a slot there until the worker reports receiving it, or for at most `bound_s` seconds.
    """

    def __init__(self, view: ClusterView, rng: Rng, *, bound_s: float, tuning: Tuning = DEFAULT_TUNING) -> None:
        self._view = view
        self._rng = rng
        self._bound_s = bound_s
        self._tuning = tuning
        self.rules = RuleSwitches(tuning.disabled_rules)
        self.reservations = Reservations(bound_s=bound_s)
        self.failures = FailureTracker()
        self.fleet = Fleet(view, self.reservations, tuning, self.rules, self.failures.is_in_backoff)
        self.estimates = WaitEstimator(view, self.fleet.ready_on, tuning)

    def entry_changed(self, before: WorkerEntry | None, after: WorkerEntry | None, delta: ReportDelta | None) -> None:
        """Update the scheduler's state after a worker's entry in the `ClusterView` changed. `after` is None if it was removed."""
        if after is None:
            if before is not None:
                self.estimates.learn(before, None)
                self.fleet.entry_changed(before, None, None)
                self.reservations.forget(before.node_id)
                self.failures.forget(before.node_id)
            return
        if before is None or before.state is not after.state:
            self.reservations.apply_report(before, after, is_whole=delta is None)
            self.estimates.learn(before, after, delta)
            self.estimates.demand.record_report(after.state, after.received_at)
            if after.state.failing is not (NOTHING_FAILS if before is None else before.state.failing):
                self.failures.apply_report(after.state, after.received_at, self._rng)
        self.fleet.entry_changed(before, after, delta)

    def settle(self, node_id: str, outcomes: Iterable[DecisionOutcome]) -> None:
        """Release the slots reserved for the requests that a worker reports as received."""
        is_lighter = False
        for outcome in outcomes:
            chosen = self.reservations.drop(outcome.decision_id)
            if chosen is not None and chosen != node_id:
                self.fleet.recount(chosen)
            is_lighter = is_lighter or chosen == node_id
        if is_lighter:
            self.fleet.recount(node_id)

    def confirm_before(self, node_id: str, made_before: float) -> None:
        """Treat all requests assigned to the worker before `made_before` as received, and stop reserving capacity for them."""
        if self.reservations.drop_made_before(node_id, made_before):
            self.fleet.recount(node_id)

    def expire(self, now: float) -> None:
        """Stop holding worker capacity for assigned requests that no worker report confirmed in time."""
        for node_id in self.reservations.expire(now):
            self.fleet.recount(node_id)

    def ready_since(self) -> ReadySince:
        """Return, for a snapshot of the scheduler, the time at which each model finished loading on each worker."""
        return tuple((name, tuple(since.items())) for name, since in self.fleet.ready_since())

    def restore(
        self,
        rng: Rng,
        reservations: Iterable[tuple[str, Reservation]],
        learned: LearnedSnapshot,
        ready_since: ReadySince,
        backoffs: Backoffs,
    ) -> None:
        """Rebuild the scheduler's state from a snapshot and the latest worker reports.

        The attributes `reservations`, `estimates` and `fleet` become new objects, so callers must drop references to the old ones.
        """
        self._rng = rng
        entries: Mapping[str, WorkerEntry] = self._view.entries
        self.reservations = Reservations(bound_s=self._bound_s)
        self.reservations.restore(reservations)
        self.fleet = Fleet(self._view, self.reservations, self._tuning, self.rules, self.failures.is_in_backoff)
        self.estimates = WaitEstimator(self._view, self.fleet.ready_on, self._tuning)
        for entry in entries.values():
            self.estimates.learn(None, entry)
        self.estimates.restore(learned)
        self.failures.restore(backoffs)
        for entry in entries.values():
            self.fleet.entry_changed(None, entry, None)
        if entries:  # the scheduler is not a new one
            self.fleet.first_report_at = -math.inf
        for node_id, since in ready_since:
            candidate = self.fleet.get(node_id)
            if candidate is not None:
                candidate.restore(dict(since))
