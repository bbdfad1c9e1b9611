"""Turn the membership and worker state received by gossip into events for the sidecar's scheduler. Uses no IO and no clock.

A remote worker is LIVE only while its sidecar is alive and reports it as connected. The age of a worker's state counts from when that
sidecar published it. Updates are applied lazily, when the scheduler reads worker state, so unused updates cost almost nothing.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from roost.cluster.errors import InvalidField, NoCapacity
from roost.cluster.models.replicas import all_replicas
from roost.cluster.replica import Replica
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import Liveness
from roost.gossip.core.remote_worker import ReadRecord, RemoteReport, RemoteWorker
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import ColdChanged, Event, HotChanged, MemberChanged, MemberTransition
from roost.gossip.protocol.messages import Status
from roost.gossip.protocol.state.hot_state import Load
from roost.scheduler.config import LONGEST_WAIT_S, SchedulerConfig
from roost.scheduler.cost.demand import Rates
from roost.scheduler.inputs import Forgotten, Gossiped, LivenessUpdate, RemoteDemand, SchedulerInput
from roost.scheduler.plans.registry import DEFAULT_PLANS
from roost.scheduler.queueing.dispatcher import AGING_S

# Assumed time from a decision until the request reaches its worker; load records written later include the request. Too small a value only
# makes this sidecar as uninformed as the others. Too large a value counts the request twice, even after it has finished.
ARRIVAL_S = 0.1
RESERVATION_BOUND_S = 3.0  # by then a load record includes the request, or the request never arrived


def sidecar_scheduler_config(
    scheduler_id: str,
    policy: str,
    *,
    beside: str = "",
    aging_s: float = AGING_S,
    plans: tuple[str, ...] = DEFAULT_PLANS,
    longest_wait_s: float = LONGEST_WAIT_S,
) -> SchedulerConfig:
    """Return the config of the scheduler inside a gossip sidecar. `beside` is the ID of the worker that the sidecar accompanies."""
    return SchedulerConfig(
        scheduler_id,
        policy,
        is_view_shared=True,
        local_worker=beside,
        can_send_commands=True,
        reservation_bound_s=RESERVATION_BOUND_S,
        aging_s=aging_s,
        plans=plans,
        longest_wait_s=longest_wait_s,
    )


EventSink = Callable[[SchedulerInput, float], bool]
"""Passes an event to the scheduler and its observers, and returns whether the event changed anything."""


class RecordSource(Protocol):
    """Read access to the worker state that a gossip node has received from the other cluster members."""

    def load_of(self, name: str, now: float) -> tuple[Load, float] | None: ...

    def keys_of(self, name: str) -> Mapping[str, bytes]: ...


@dataclass(slots=True)
class _RemoteMember:
    """What this gossip sidecar knows about one other cluster member."""

    status: Status
    records: RemoteWorker
    report: RemoteReport | None = None  # None if the member has no worker, or its records are unreadable
    reported_at: float = 0.0
    failed_at: float = -math.inf  # when a change of its models' failures arrived
    loading_since: Mapping[Replica, float] = field(default_factory=dict)  # when each model was first seen loading
    demand: Rates = ()  # the request rates last passed to the scheduler
    has_new_records: bool = True
    has_catalogue_in_view: bool = False  # the scheduler already has the worker's model list


_LIVENESS = {Status.ALIVE: Liveness.LIVE, Status.SUSPECT: Liveness.SUSPECT, Status.DEAD: Liveness.DEAD}


class LocalView:
    """Keeps a scheduler's knowledge of the workers in sync with gossip. Not thread-safe.

    `emit` sends an event to the scheduler, and `entries` is its worker table. `wall_offset_s` is Unix time minus the `now` arguments.
    """

    def __init__(
        self,
        emit: EventSink,
        entries: Mapping[str, WorkerEntry],
        source: RecordSource,
        counters: Counters,
        *,
        read: ReadRecord,
        wall_offset_s: float,
    ) -> None:
        self._read_record = read
        self._emit = emit
        self._entries = entries
        self._source = source
        self._counters = counters
        self._wall_offset_s = wall_offset_s
        self._others: dict[str, _RemoteMember] = {}
        # Dicts used as ordered sets, to keep simulations deterministic.
        self._changed: dict[str, None] = {}  # members whose load changed
        self._changed_members: dict[str, None] = {}  # members whose liveness or key-value state changed

    # --- recording events ---

    def handle_node_event(self, event: Event) -> None:
        """Remember a change that the gossip node reported, to pass it to the scheduler at the next `refresh`."""
        match event:
            case HotChanged(names):
                self._changed.update(dict.fromkeys(names))
            case ColdChanged(name):
                self._get_or_add(name, Status.ALIVE).has_new_records = True
                self._changed_members[name] = None
            case MemberChanged(transition, member):
                other = self._get_or_add(member.name, member.status)
                other.status = member.status
                other.has_new_records = other.has_new_records or transition in (MemberTransition.JOINED, MemberTransition.RESTARTED)
                self._changed_members[member.name] = None
            case _:
                pass

    def _get_or_add(self, name: str, status: Status) -> _RemoteMember:
        if name not in self._others:
            self._others[name] = _RemoteMember(status, RemoteWorker(name, self._read_record))
        return self._others[name]

    # --- updating the scheduler ---

    def refresh(self, now: float) -> None:
        """Pass all worker changes that gossip has delivered since the last call to the scheduler."""
        self.refresh_members(now)
        if self._changed:
            changed, self._changed = self._changed, {}
            for name in changed:
                self._update(name, now)

    def refresh_members(self, now: float) -> None:
        """Pass gossiped changes in workers' liveness and models to the scheduler. Frequent changes, such as queue depth, can wait."""
        if self._changed_members:
            changed, self._changed_members = self._changed_members, {}
            for name in changed:
                self._changed.pop(name, None)
                self._update(name, now)

    def forget_pruned(self, known: Iterable[str], own: str, now: float) -> None:
        """Forget all cluster members except those in `known` (the gossip node's current list) and this sidecar itself, named `own`."""
        names = {*known, own}
        for name in [name for name in self._others if name not in names]:
            self._drop(name, now)

    def _update(self, name: str, now: float) -> None:
        other = self._others.get(name)
        if other is None:
            return
        if other.status is Status.LEFT:
            self._drop(name, now)
            return
        if other.has_new_records:
            self._read(name, other, now)
        self._update_demand(name, other, now)
        if other.report is None:
            self._emit(LivenessUpdate(name, max(Liveness.SUSPECT, _LIVENESS[other.status], key=_SEVERITY), is_sidecar_lost=True), now)
            return
        self._update_worker(name, other, other.report, now)

    def _update_demand(self, name: str, other: _RemoteMember, now: float) -> None:
        """Pass another sidecar's request rate per model to the scheduler. A dead sidecar counts as having no requests."""
        demand = () if other.report is None or other.status is Status.DEAD else other.report.demand
        if demand != other.demand:
            other.demand = demand
            self._emit(RemoteDemand(name, demand), now)

    def _read(self, name: str, other: _RemoteMember, now: float) -> None:
        other.has_new_records = False
        try:
            report = other.records.update(self._source.keys_of(name))
        except InvalidField:
            self._counters.count("records_invalid")
            report = None
        models = {} if other.report is None else {each.replica: each for each in all_replicas(other.report.state.models)}
        reported = {} if report is None else {each.replica: each for each in all_replicas(report.state.models)}
        if report is None or reported != models:
            other.reported_at = now
            loading = {name: status for name, status in reported.items() if status.ready_in_s}
            since = other.loading_since
            other.loading_since = {name: since[name] if models.get(name) == status else now for name, status in loading.items()}
        failing = {} if other.report is None else other.report.state.failing
        if report is not None and report.state.failing and report.state.failing != failing:
            other.failed_at = now
        other.report, other.has_catalogue_in_view = report, other.has_catalogue_in_view and _has_same_catalogue(other.report, report)

    def _update_worker(self, name: str, other: _RemoteMember, report: RemoteReport, now: float) -> None:
        """Combine a remote worker's gossiped `report` with its latest queue depth and slot use, and pass the result to the scheduler."""
        liveness = max(_LIVENESS[other.status], report.liveness, key=_SEVERITY)
        if liveness is not Liveness.LIVE and name in self._entries:  # a late record must not revive the worker
            self._emit(LivenessUpdate(name, liveness, is_sidecar_lost=report.liveness is Liveness.LIVE), now)
            return
        load, age_s = self._source.load_of(name, now) or (Load(is_draining=True), now - other.reported_at)
        written_at = now - age_s
        state = report.with_load(
            load,
            timestamp=max(0.0, written_at + self._wall_offset_s),
            loading_for_s={name: now - since for name, since in other.loading_since.items()},
            has_catalogue=not (other.has_catalogue_in_view and name in self._entries),
        )
        # A backoff starts at this time. The load record can be older than a failure by a whole first backoff.
        heard_at = max(written_at, other.failed_at)
        try:
            other.has_catalogue_in_view = self._emit(Gossiped(state, liveness, heard_at, written_at - ARRIVAL_S), now)
        except NoCapacity:
            self._counters.count("view_full")
            other.has_catalogue_in_view = False

    def _drop(self, name: str, now: float) -> None:
        del self._others[name]
        self._emit(Forgotten(name), now)


def _has_same_catalogue(before: RemoteReport | None, after: RemoteReport | None) -> bool:
    if before is None or after is None:
        return False
    return before.state.epoch == after.state.epoch and before.state.catalogue is after.state.catalogue


_ORDER = {Liveness.LIVE: 0, Liveness.SUSPECT: 1, Liveness.DEAD: 2}
_SEVERITY: Callable[[Liveness], int] = _ORDER.__getitem__
