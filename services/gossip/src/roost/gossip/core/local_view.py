"""The cluster as this sidecar knows it: membership and spread records in, facts for its decider out.

State: for each other member what it last told, whether it changed since the decider was told, and how long it is known. Invariants: a
worker of another member is LIVE in the decider's view only while that member is alive and says its worker is here; an entry's age counts
from when its own sidecar wrote it down. Telling the decider is put off until somebody looks, so that records nobody asks for cost next to
nothing. No IO, no clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from roost.cluster.errors import InvalidField, NoCapacity
from roost.cluster.tracking.worker_entry import WorkerEntry
from roost.cluster.worker_state import Liveness
from roost.gossip.core.remote_worker import ReadRecord, RemoteReport, RemoteWorker
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import ColdChanged, Event, HotChanged, MemberChanged, MemberTransition, Peer
from roost.gossip.protocol.messages import Status
from roost.gossip.protocol.state.hot_state import Load
from roost.placement.config import SchedulerConfig
from roost.placement.cost.demand import Rates
from roost.placement.inputs import Fact, Forgotten, Gossiped, LivenessJudged, RemoteDemand
from roost.placement.plans.registry import DEFAULT_PLANS
from roost.placement.queueing.dispatcher import AGING_S

# A request has reached its worker this long after its decision; a load written later counts it. Who is wrong by being too early knows no
# less than the other sidecars; who is too late counts it twice, and still when it has been answered.
ARRIVAL_S = 0.1
RESERVATION_BOUND_S = 3.0  # a load record that counts the request has come by then, or its request never arrived


def sidecar_terms(
    decider: str, policy: str, *, beside: str = "", aging_s: float = AGING_S, plans: tuple[str, ...] = DEFAULT_PLANS
) -> SchedulerConfig:
    """What holds for every sidecar's decider. `beside` which worker it stands."""
    return SchedulerConfig(
        decider,
        policy,
        is_view_shared=True,
        beside=beside,
        can_tell=True,
        reservation_bound_s=RESERVATION_BOUND_S,
        aging_s=aging_s,
        plans=plans,
    )


Hear = Callable[[Fact, float], bool]
"""`Decider.hear`, and whatever taps it."""


class RecordSource(Protocol):
    """What the gossip node knows of others."""

    def peers(self) -> tuple[Peer, ...]: ...

    def load_of(self, name: str, now: float) -> tuple[Load, float] | None: ...

    def keys_of(self, name: str) -> Mapping[str, bytes]: ...


@dataclass(slots=True)
class _Other:
    """Another member. `told` None: it has no worker, or nothing readable was heard of it. `is_shown`: the view has its catalogue;
    `asked` is what the decider knows of what clients ask it for, `loading_since` when each load under way was heard of first.
    """

    status: Status
    hearing: RemoteWorker
    told: RemoteReport | None = None
    told_at: float = 0.0
    loading_since: Mapping[str, float] = field(default_factory=dict)
    asked: Rates = ()
    is_told_anew: bool = True
    is_shown: bool = False


_LIVENESS = {Status.ALIVE: Liveness.LIVE, Status.SUSPECT: Liveness.SUSPECT, Status.DEAD: Liveness.DEAD}


class LocalView:
    """Owned by one thread. `hear` tells the decider whose view has these `entries`; `wall_offset_s`: wall clock minus the calls' `now`."""

    def __init__(  # where it hears from, where it tells, and how both are read
        self,
        hear: Hear,
        entries: Mapping[str, WorkerEntry],
        spread: RecordSource,
        counters: Counters,
        *,
        read: ReadRecord,
        wall_offset_s: float,
    ) -> None:
        self._read_record = read
        self._hear = hear
        self._entries = entries
        self._spread = spread
        self._counters = counters
        self._wall_offset_s = wall_offset_s
        self._others: dict[str, _Other] = {}
        # As sets, but in order, so that a run in virtual time can be repeated.
        self._changed: dict[str, None] = {}  # in load alone
        self._changed_lives: dict[str, None] = {}  # in what decides whether they may get work

    # --- what happens -------------------------------------------------------------------------------

    def happened(self, event: Event) -> None:
        """Note an event of the node."""
        match event:
            case HotChanged(names):
                self._changed.update(dict.fromkeys(names))
            case ColdChanged(name):
                self._other(name, Status.ALIVE).is_told_anew = True
                self._changed_lives[name] = None
            case MemberChanged(happening, member):
                other = self._other(member.name, member.status)
                other.status = member.status
                other.is_told_anew = other.is_told_anew or happening in (MemberTransition.JOINED, MemberTransition.RESTARTED)
                self._changed_lives[member.name] = None
            case _:
                pass

    def _other(self, name: str, status: Status) -> _Other:
        if name not in self._others:
            self._others[name] = _Other(status, RemoteWorker(name, self._read_record))
        return self._others[name]

    # --- looking ------------------------------------------------------------------------------------

    def refresh(self, now: float) -> None:
        """Tell the decider all that has changed."""
        self.refresh_lives(now)
        if self._changed:
            changed, self._changed = self._changed, {}
            for name in changed:
                self._update(name, now)

    def refresh_lives(self, now: float) -> None:
        """Tell who lives and holds what, and leave the loads for later: most changes are of load, and few are looked at."""
        if self._changed_lives:
            changed, self._changed_lives = self._changed_lives, {}
            for name in changed:
                self._changed.pop(name, None)
                self._update(name, now)

    def forget_pruned(self, known: Iterable[str], own: str, now: float) -> None:
        """Drop members that the node has forgotten."""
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
        if other.is_told_anew:
            self._read(name, other, now)
        self._tell_asked(name, other, now)
        if other.told is None:
            self._hear(LivenessJudged(name, max(Liveness.SUSPECT, _LIVENESS[other.status], key=_GRAVITY)), now)
            return
        self._show(name, other, other.told, now)

    def _tell_asked(self, name: str, other: _Other, now: float) -> None:
        """What clients ask it for, unless it is dead: then they ask somebody else."""
        asked = () if other.told is None or other.status is Status.DEAD else other.told.asked
        if asked != other.asked:
            other.asked = asked
            self._hear(RemoteDemand(name, asked), now)

    def _read(self, name: str, other: _Other, now: float) -> None:
        other.is_told_anew = False
        try:
            told = other.hearing.told(self._spread.keys_of(name))
        except InvalidField:
            self._counters.count("records_invalid")
            told = None
        models = {} if other.told is None else other.told.state.models
        if told is None or told.state.models != models:
            other.told_at = now
            loading = {} if told is None else {name: status for name, status in told.state.models.items() if status.ready_in_s}
            since = other.loading_since
            other.loading_since = {name: since[name] if models.get(name) == status else now for name, status in loading.items()}
        other.told, other.is_shown = told, other.is_shown and _has_same_catalogue(other.told, told)

    def _show(self, name: str, other: _Other, told: RemoteReport, now: float) -> None:
        """One member's worker as the decider should know it."""
        liveness = max(_LIVENESS[other.status], told.liveness, key=_GRAVITY)
        if liveness is not Liveness.LIVE and name in self._entries:  # a late record brings nobody back
            self._hear(LivenessJudged(name, liveness), now)
            return
        load, age_s = self._spread.load_of(name, now) or (Load(is_draining=True), now - other.told_at)
        written_at = now - age_s
        state = told.with_load(
            load,
            timestamp=max(0.0, written_at + self._wall_offset_s),
            loading_for_s={name: now - since for name, since in other.loading_since.items()},
            has_catalogue=not (other.is_shown and name in self._entries),
        )
        try:
            other.is_shown = self._hear(Gossiped(state, liveness, written_at, written_at - ARRIVAL_S), now)
        except NoCapacity:
            self._counters.count("view_full")
            other.is_shown = False

    def _drop(self, name: str, now: float) -> None:
        del self._others[name]
        self._hear(Forgotten(name), now)

    def __repr__(self) -> str:
        return f"<LocalView {len(self._others)} others, {len(self._changed)} changed>"


def _has_same_catalogue(before: RemoteReport | None, after: RemoteReport | None) -> bool:
    if before is None or after is None:
        return False
    return before.state.epoch == after.state.epoch and before.state.catalogue is after.state.catalogue


_ORDER = {Liveness.LIVE: 0, Liveness.SUSPECT: 1, Liveness.DEAD: 2}
_GRAVITY: Callable[[Liveness], int] = _ORDER.__getitem__
