"""Provide the scheduler's state to the web console. Another thread formats the state, so that the event loop is not held up."""

import time
from collections.abc import Callable, Sequence
from functools import partial

from roost.cluster.errors import RoostError
from roost.cluster.tracking.worker_entry import WorkerEntry, sum_of
from roost.cluster.worker_state import CacheCounters
from roost.console.snapshots import LAST_DECISIONS, ConsoleSnapshot, ConsoleWorker, RecentRequest, SchedulingTotals
from roost.scheduler.explain.records import RawRecord, build_record
from roost.scheduler_driver.metrics import DecisionMetrics
from roost.scheduler_driver.shell import DeciderShell
from roost.scheduler_driver.state_codec import AddOutcomes, find_records, record_to_wire
from roost.v1 import scheduler_pb2

_PLANES = {scheduler_pb2.PLANE_CENTRAL: "central", scheduler_pb2.PLANE_GOSSIP: "gossip"}


class SchedulerConsoleSource:
    """Supplies the web console with the state of the scheduler in this process. `title` names the process in the page header."""

    def __init__(
        self,
        shell: DeciderShell,
        title: str,
        plane: scheduler_pb2.Plane.ValueType,
        metrics: DecisionMetrics | None = None,
        add_outcomes: AddOutcomes | None = None,
    ) -> None:
        self._add_outcomes = add_outcomes
        self._metrics = metrics
        self._shell = shell
        self._title = title
        self._plane = plane

    async def capture(self) -> Callable[[], ConsoleSnapshot]:
        """Capture the scheduler's state, and return a function that another thread calls to build the web console's snapshot of it."""
        shell = self._shell
        placer, records, counts = shell.placer, shell.decider.records, shell.placer.statistics
        return partial(
            self._build_snapshot,
            tuple(shell.view.entries.values()),
            # With several schedulers, only the workers' counters cover the whole cluster.
            None if placer.is_view_shared else CacheCounters(counts.hits, counts.cold_starts, counts.joins),
            () if records is None else records.latest(LAST_DECISIONS),
            now=shell.now,
            policy=placer.policy,
            waiting=shell.decider.dispatcher.count,
            scheduling=None if self._metrics is None else SchedulingTotals(self._metrics.placed, self._metrics.rejected),
        )

    def _build_snapshot(  # noqa: PLR0913  # one argument per value captured in the event loop
        self,
        entries: Sequence[WorkerEntry],
        counts: CacheCounters | None,
        raw: Sequence[RawRecord],
        *,
        now: float,
        policy: str,
        waiting: int,
        scheduling: SchedulingTotals | None,
    ) -> ConsoleSnapshot:
        wall_offset_s = time.time() - now
        return ConsoleSnapshot(
            title=self._title,
            plane=_PLANES[self._plane],
            policy=policy,
            at=now + wall_offset_s,
            workers=[ConsoleWorker(entry.state, entry.liveness, entry.age_s(now)) for entry in entries],
            counts=sum_of(entry.counters for entry in entries) if counts is None else counts,
            waiting=waiting,
            recent_requests=[_to_latest_request(each, wall_offset_s) for each in raw],
            scheduling=scheduling,
        )

    async def explain(self, request_id: str) -> Callable[[], Sequence[scheduler_pb2.DecisionRecord]]:
        """Find a request's routing decisions, and return a function that converts them to protobuf messages. Raises UnknownRequest."""
        records, wall_offset_s = find_records(self._shell.decider, request_id), time.time() - self._shell.now

        def to_wire() -> list[scheduler_pb2.DecisionRecord]:
            return [record_to_wire(record, self._plane, wall_offset_s=wall_offset_s) for record in records]

        if self._add_outcomes is None:
            return to_wire
        wires = to_wire()
        await self._add_outcomes(wires)
        return lambda: wires


def _to_latest_request(raw: RawRecord, wall_offset_s: float) -> RecentRequest:
    record = build_record(raw)
    request, result = record.request, record.result
    at = record.decided_at + wall_offset_s
    if isinstance(result, RoostError):
        return RecentRequest(at, request.request_id, request.model, "", "refused", 0.0, str(result))
    costs = tuple((each.entry.node_id, round(each.cost.total_s, 4)) for each in record.considered if each.cost is not None)
    return RecentRequest(
        at, request.request_id, request.model, result.worker_id, result.action.value, result.estimated_wait_s, result.reason, costs
    )
