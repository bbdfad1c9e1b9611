"""A simulated sidecar's view of the cluster, fed either by the real gossip protocol or by records with sampled delays.

Both update the real scheduler lazily. Sampled delays are for large clusters, where the protocol's cost grows with n². See
`roost.sim.planes.staleness` for what they leave out.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from roost.cluster.worker_state import Liveness, WorkerState
from roost.gossip.core.in_use import ModelsInUse
from roost.gossip.core.local_view import ARRIVAL_S, LocalView
from roost.gossip.core.publishing import ASKED_EVERY_S, LEAST_ASKED_PER_S, Changes, Publisher
from roost.gossip.core.records import load_of, residency
from roost.gossip.protocol.config import StateParameters
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import Event
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.placement.inputs import Gossiped, LivenessJudged, RemoteDemand, Reported
from roost.placement.rng import Rng
from roost.sim.event_queue import EventQueue
from roost.sim.planes.gossip_network import GossipNetwork
from roost.sim.planes.oracles import Oracles
from roost.sim.planes.scheduler import SimScheduler
from roost.sim.planes.staleness import Staleness
from roost.sim.workers.worker import WALL_OFFSET_S

PUBLISH = StateParameters()


class SidecarView(Protocol):
    """One sidecar process's view of the cluster."""

    def own_report(self, state: WorkerState, stream: int) -> None:
        """Apply a report from the local worker and publish it, unless it is stale."""

    def own_lost(self, node_id: str) -> None:
        """Handle the loss of the local worker's stream."""

    def refresh(self) -> None:
        """Pass pending changes to the scheduler."""


class ProtocolView:
    """A view fed by the real protocol, using the sidecar's own `LocalView` and `Publisher`."""

    def __init__(self, number: int, deciding: SimScheduler, network: GossipNetwork, agenda: EventQueue, granted: Oracles) -> None:
        node = network.nodes[number]
        if node is None:
            raise AssertionError("the node must be started before its view")
        self._number = number
        self._node = node
        self._network = network
        self._agenda = agenda
        self._hear = deciding.hear
        decider = deciding.decider
        hear = granted.by_gossip(deciding.hear)
        self.local = LocalView(hear, decider.view.entries, node, Counters(), read=record_from_bytes, wall_offset_s=WALL_OFFSET_S)
        self._publishing = Publisher(self._publish, Counters(), write=record_to_bytes)
        self._demand = decider.placer.demand
        self._last: WorkerState | None = None

    def happened(self, event: Event) -> None:
        self.local.happened(event)

    def own_report(self, state: WorkerState, stream: int) -> None:
        if self._hear(Reported(state, is_streamed=True, stream=stream), self._agenda.now):
            self._last = state
            self._tell(state, Liveness.LIVE)
            self._publishing.tell_asked(self._demand, self._agenda.now)
            self._network.settle(self._number)

    def own_lost(self, node_id: str) -> None:
        self._hear(LivenessJudged(node_id, Liveness.SUSPECT), self._agenda.now)
        if self._last is not None:
            self._tell(self._last, Liveness.SUSPECT)

    def refresh(self) -> None:
        self.local.refresh(self._agenda.now)

    def _tell(self, state: WorkerState, liveness: Liveness) -> None:
        now = self._agenda.now
        self._publishing.tell(state, liveness, now)
        self._node.publish_load(load_of(state, liveness), now)
        self._network.settle(self._number)

    def _publish(self, changes: Changes) -> None:
        self._node.publish_keys(changes, self._agenda.now)


_What = WorkerState | RemoteDemand | int


class DelayedRecords:
    """Delivers records to each listening sidecar after a sampled delay."""

    def __init__(self, agenda: EventQueue, ageing: Staleness, rng: Rng) -> None:
        self.cut: set[int] = set()
        self._agenda = agenda
        self._ageing = ageing
        self._rng = rng
        self._listeners: dict[int, DelayedView] = {}
        self._tickets = 0

    def listen(self, number: int, known: DelayedView) -> None:
        self._listeners[number] = known

    def leave(self, number: int) -> None:
        self._listeners.pop(number, None)

    def tell(self, number: int, what: WorkerState | RemoteDemand) -> None:
        """Deliver a record to every reachable listener, each after its own delay."""
        now, draw = self._agenda.now, self._ageing.hears_after_s
        for other, known in self._listeners.items():
            if other != number and (other in self.cut) is (number in self.cut):
                self._tickets += 1
                known.will_hear(now + draw(self._rng), self._tickets, now, what)

    def miss(self, numbers: Sequence[int], *, among: Sequence[int] | None = None) -> None:
        """Make each other listener (or those in `among`) suspect these workers after its own detection delay."""
        now, draw = self._agenda.now, self._ageing.notices_after_s
        for other, known in self._listeners.items():
            if among is None or other in among:
                for number in numbers:
                    if number != other:
                        self._tickets += 1
                        known.will_hear(now + draw(self._rng), self._tickets, now, number)


class DelayedView:
    """A view fed by delayed records. It publishes at the protocol's pace: on change, and at least every 5 s."""

    def __init__(
        self, number: int, names: Sequence[str], deciding: SimScheduler, rumours: DelayedRecords, agenda: EventQueue, *, is_listening: bool
    ) -> None:
        self._number = number
        self._names = names
        self._hear = deciding.hear
        self._demand = deciding.decider.placer.demand
        self._asked_at = -math.inf
        self._models_in_use = ModelsInUse()
        self._rumours = rumours
        self._agenda = agenda
        self._inbox: list[tuple[float, int, float, _What]] = []
        self._heard_at: dict[str, float] = {}
        self._state: WorkerState | None = None
        self._written_at = -math.inf
        self._due_at = math.inf
        self._is_here = True
        if is_listening:
            rumours.listen(number, self)

    def will_hear(self, at: float, ticket: int, written_at: float, what: _What) -> None:
        """Queue an update for time `at`: a worker's state, a sidecar's demand, or the index of a worker to suspect."""
        heapq.heappush(self._inbox, (at, ticket, written_at, what))

    def refresh(self) -> None:
        now = self._agenda.now
        newest: dict[str, tuple[float, WorkerState | int]] = {}
        while self._inbox and self._inbox[0][0] <= now:
            _, _, written_at, what = heapq.heappop(self._inbox)
            if isinstance(what, RemoteDemand):
                self._hear(what, now)
                continue
            name = self._names[what] if isinstance(what, int) else what.node_id
            if written_at >= self._heard_at.get(name, -math.inf):
                self._heard_at[name] = written_at
                newest[name] = (written_at, what)
        for name, (written_at, what) in newest.items():
            if isinstance(what, int):
                self._hear(RemoteDemand(name, ()), now)
                self._hear(LivenessJudged(name, Liveness.SUSPECT), now)
            else:
                liveness = Liveness.SUSPECT if what.is_draining else Liveness.LIVE
                self._hear(Gossiped(what, liveness, written_at, written_at - ARRIVAL_S), now)

    def own_report(self, state: WorkerState, stream: int) -> None:
        if self._hear(Reported(state, is_streamed=True, stream=stream), self._agenda.now):
            self._is_here = True
            now = self._agenda.now
            in_use = self._models_in_use.of(state, now)
            models = {name: residency(status, in_use) for name, status in state.models.items()}
            self._note(replace(state, models=models, outcomes=(), catalogue=None if self._state is not None else state.catalogue))
            if now - self._asked_at >= ASKED_EVERY_S:
                self._asked_at = now
                self._rumours.tell(self._number, RemoteDemand(state.node_id, tuple(self._demand.own_rates(now, LEAST_ASKED_PER_S).items())))

    def own_lost(self, node_id: str) -> None:
        self._hear(LivenessJudged(node_id, Liveness.SUSPECT), self._agenda.now)
        self._is_here = False
        if self._state is not None:
            self._note(replace(self._state, is_draining=True))

    def _note(self, state: WorkerState) -> None:
        """Store the local worker's new state, and schedule its publication."""
        gap_s = PUBLISH.publish_gap_s(len(self._names))
        if self._state is not None and _held(self._state) != _held(state):
            gap_s = 0.0  # changes to resident models are cold records, which are sent without delay
        elif self._state is not None and _load(self._state) == _load(state):
            gap_s = PUBLISH.heartbeat_s
        if self._state is not None and state.catalogue is None and self._state.catalogue is not None and self._written_at == -math.inf:
            state = replace(state, catalogue=self._state.catalogue)
        self._state = state
        due_at = max(self._agenda.now, self._written_at + gap_s)
        if due_at < self._due_at:
            self._due_at = due_at
            self._agenda.at(due_at, self._write, due_at)

    def _write(self, at: float) -> None:
        if at != self._due_at or self._state is None:
            return
        self._written_at, self._due_at = self._agenda.now, math.inf
        self._rumours.tell(self._number, self._state)
        self._note(self._state)

    def fall(self) -> None:
        """Stop publishing and listening, because the sidecar crashed."""
        self._due_at = math.inf
        self._state = None
        self._rumours.leave(self._number)


def _load(state: WorkerState) -> tuple[object, ...]:
    return (state.queue_depth, state.busy_slots, state.is_draining)


def _held(state: WorkerState) -> tuple[object, ...]:
    return tuple((status.name, status.phase, status.in_flight) for status in state.models.values())
