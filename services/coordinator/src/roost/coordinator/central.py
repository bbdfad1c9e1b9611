"""Deprecated: the scheduler API of Roost's first release, kept for programs that import it. Use `roost.placement.decider`."""

from __future__ import annotations

import enum
import warnings
from dataclasses import dataclass

from roost.cluster.tracking.worker_entry import LivenessChange, unpinned_memory
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import WorkerState
from roost.placement.decision import Decision
from roost.placement.placer import Placer
from roost.placement.request import PlacementRequest

warnings.warn("roost.coordinator.central is deprecated; use roost.placement.decider.Decider", DeprecationWarning, stacklevel=2)


class Change(enum.Enum):
    """What a worker's state report revealed: the worker is new to the cluster, has restarted, or is back after an absence."""

    JOINED = "worker_joined"
    RESTARTED = "worker_restarted"
    RETURNED = "worker_returned"


@dataclass(frozen=True, slots=True)
class Reported:
    """The result of applying a worker's report. `has_opened` is True if the worker gained capacity for requests.

    `later_epoch` is the worker's current run id if the report came from before a restart.
    """

    is_accepted: bool
    change: Change | None = None
    has_opened: bool = False
    later_epoch: int = 0


class Central:
    """Deprecated scheduler API: takes worker state reports, and picks a worker for each request. Times are monotonic seconds."""

    def __init__(self, view: ClusterView, placer: Placer) -> None:
        self.view = view
        self.placer = placer

    def decide(self, request: PlacementRequest, now: float) -> Decision:
        return self.placer.decide(request, now)

    def report(self, state: WorkerState, now: float, *, is_streamed: bool, stream: int = 0) -> Reported:
        applied = self.view.apply(state, now, is_streamed=is_streamed, stream=stream)
        if not applied.is_accepted:
            epoch = applied.entry.state.epoch
            return Reported(is_accepted=False, later_epoch=epoch if epoch > state.epoch else 0)
        self.placer.settle(state.node_id, state.outcomes, now)
        if applied.before is None:
            return Reported(is_accepted=True, change=Change.JOINED, has_opened=not state.is_draining)
        before = applied.before.state
        if applied.is_new_epoch:
            change = Change.RESTARTED
        elif applied.became_live:
            change = Change.RETURNED
        else:
            change = None
        is_wider = (
            applied.became_live or before.is_draining or unpinned_memory(state) > unpinned_memory(before) or state.catalogue is not None
        )
        return Reported(is_accepted=True, change=change, has_opened=is_wider and not state.is_draining)

    def stream_lost(self, worker_id: str, epoch: int, now: float, *, stream: int = 0) -> bool:
        return self.view.stream_lost(worker_id, epoch, now, stream=stream)

    def stream_ended(self, worker_id: str, epoch: int, *, stream: int) -> bool:
        return self.view.leave(worker_id, epoch, stream)

    def advance(self, now: float, *, expected_interval_s: float | None = None) -> list[LivenessChange]:
        self.placer.advance(now)
        return self.view.advance(now, expected_interval_s=expected_interval_s)

    def refresh(self, now: float) -> None:
        """Do nothing. Kept for compatibility: worker reports are now applied as they arrive."""

    def may_take(self, worker_id: str, request: PlacementRequest) -> bool:
        return self.placer.may_take(worker_id, request.model, request.excluded)

    @property
    def mark(self) -> tuple[int, ...]:
        """A version marker for detecting changes: it differs whenever the cluster state that clients can see has changed."""
        counts = self.placer.statistics
        return (self.view.version, self.placer.reservations, counts.total_requests, counts.hits, counts.cold_starts, counts.joins)
