"""Simulate how each worker's own scheduler (its sidecar) learns the state of other workers.

Small clusters run the real gossip protocol. Its cost grows with n², so large clusters deliver each update after a random delay instead;
`roost.sim.planes.staleness` lists the limits of that approximation. Either way, updates are applied only when the scheduler needs them.
"""

import heapq
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from roost.cluster.rng import Rng
from roost.cluster.worker_state import CatalogueModel, Liveness, WorkerState
from roost.gossip.core.local_view import ARRIVAL_S, LocalView
from roost.gossip.core.publishing import DEMAND_EVERY_S, Changes, ModelsInUse, Publisher, rates_to_publish
from roost.gossip.core.records import load_of, published_status
from roost.gossip.protocol.config import StateParameters
from roost.gossip.protocol.counters import Counters
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.scheduler.inputs import Gossiped, LivenessUpdate, RemoteDemand, Reported
from roost.sim.event_queue import EventQueue
from roost.sim.planes.gossip_network import GossipNetwork
from roost.sim.planes.oracles import Oracles
from roost.sim.planes.scheduler import SimScheduler
from roost.sim.planes.staleness import Staleness
from roost.sim.workers.worker import WALL_OFFSET_S

PUBLISH = StateParameters()


class SidecarView(Protocol):
    """One simulated sidecar's knowledge of the cluster, which it passes on to its scheduler."""

    def apply_local_report(self, state: WorkerState, stream: int) -> None:
        """Apply a state report from the sidecar's own worker and gossip it to the other sidecars, unless the report is outdated."""

    def local_stream_lost(self, node_id: str) -> None:
        """Handle a broken report stream between this sidecar and its own worker."""

    def refresh(self) -> None:
        """Give this sidecar's scheduler the worker state updates that have arrived since the last call."""


class ProtocolView:
    """A simulated sidecar's copy of the cluster state, kept up to date by the production gossip code."""

    def __init__(self, number: int, scheduler: SimScheduler, network: GossipNetwork, event_queue: EventQueue, granted: Oracles) -> None:
        node = network.nodes[number]
        if node is None:
            raise AssertionError("the node must be started before its view")
        self._number = number
        self._node = node
        self._network = network
        self._event_queue = event_queue
        self._emit = scheduler.handle_event
        decider = scheduler.decider
        emit = granted.filter_gossip(scheduler.handle_event)
        self.local = LocalView(emit, decider.view.entries, node, Counters(), read=record_from_bytes, wall_offset_s=WALL_OFFSET_S)
        self._publisher = Publisher(self._publish, Counters(), write=record_to_bytes)
        self._demand = decider.placer.demand
        self._last: WorkerState | None = None

    def apply_local_report(self, state: WorkerState, stream: int) -> None:
        if self._emit(Reported(state, is_streamed=True, stream=stream), self._event_queue.now):
            self._last = state
            self._publisher.publish_conversations(state.conversations, len(self._network.nodes), self._event_queue.now)
            self._publish_worker(state, Liveness.LIVE)
            self._publisher.publish_demand(self._demand, self._event_queue.now)
            self._network.flush(self._number)

    def local_stream_lost(self, node_id: str) -> None:
        self._emit(LivenessUpdate(node_id, Liveness.SUSPECT), self._event_queue.now)
        if self._last is not None:
            self._publish_worker(self._last, Liveness.SUSPECT)

    def refresh(self) -> None:
        self.local.refresh(self._event_queue.now)

    def _publish_worker(self, state: WorkerState, liveness: Liveness) -> None:
        now = self._event_queue.now
        self._publisher.publish_worker(state, liveness, now)
        self._node.publish_load(load_of(state, liveness), now)
        self._network.flush(self._number)

    def _publish(self, changes: Changes) -> None:
        self._node.publish_keys(changes, self._event_queue.now)


_DelayedUpdate = WorkerState | RemoteDemand | int


class DelayedRecords:
    """A stand-in for gossip: delivers each state update to every listening sidecar after a sampled delay."""

    def __init__(self, event_queue: EventQueue, staleness: Staleness, rng: Rng) -> None:
        self.partitioned: set[int] = set()
        self._event_queue = event_queue
        self._staleness = staleness
        self._rng = rng
        self._listeners: dict[int, DelayedView] = {}
        self._sequence = 0

    def listen(self, number: int, view: DelayedView) -> None:
        self._listeners[number] = view

    def leave(self, number: int) -> None:
        self._listeners.pop(number, None)

    def broadcast(self, number: int, update: WorkerState | RemoteDemand) -> None:
        """Deliver sidecar `number`'s update to every other reachable sidecar, each after its own sampled delay."""
        now, draw = self._event_queue.now, self._staleness.propagation_delay_s
        for other, view in self._listeners.items():
            if other != number and (other in self.partitioned) is (number in self.partitioned):
                self._sequence += 1
                view.enqueue(now + draw(self._rng), self._sequence, now, update)

    def mark_silent(self, numbers: Sequence[int], *, among: Sequence[int] | None = None) -> None:
        """Simulate gossip failure detection: after a random delay, each other node suspects that the workers in `numbers` are down.

        If `among` is given, only those nodes notice the failure.
        """
        now, draw = self._event_queue.now, self._staleness.detection_delay_s
        for other, view in self._listeners.items():
            if among is None or other in among:
                for number in numbers:
                    if number != other:
                        self._sequence += 1
                        view.enqueue(now + draw(self._rng), self._sequence, now, number)


class DelayedView:
    """One sidecar's copy of the cluster state in a large simulation, where random delays stand in for the gossip protocol."""

    def __init__(
        self,
        number: int,
        names: Sequence[str],
        scheduler: SimScheduler,
        records: DelayedRecords,
        event_queue: EventQueue,
        *,
        is_listening: bool,
    ) -> None:
        self._number = number
        self._names = names
        self._emit = scheduler.handle_event
        self._demand = scheduler.decider.placer.demand
        self._demand_published_at = -math.inf
        self._models_in_use = ModelsInUse()
        self._records = records
        self._event_queue = event_queue
        self._inbox: list[tuple[float, int, float, _DelayedUpdate]] = []
        self._latest_written_at: dict[str, float] = {}
        self._state: WorkerState | None = None
        self._own_catalogue: tuple[CatalogueModel, ...] | None = None  # with GPUs it differs by worker, so every record has it
        self._written_at = -math.inf
        self._due_at = math.inf
        if is_listening:
            records.listen(number, self)

    def enqueue(self, at: float, sequence: int, written_at: float, update: _DelayedUpdate) -> None:
        """Queue a simulated gossip message for delivery to this node at time `at`.

        `update` is a worker's state, request rates, or the index of a worker that seems down. `written_at` is the send time. `sequence`
        orders messages with the same delivery time.
        """
        heapq.heappush(self._inbox, (at, sequence, written_at, update))

    def refresh(self) -> None:
        now = self._event_queue.now
        newest: dict[str, tuple[float, WorkerState | int]] = {}
        while self._inbox and self._inbox[0][0] <= now:
            _, _, written_at, update = heapq.heappop(self._inbox)
            if isinstance(update, RemoteDemand):
                self._emit(update, now)
                continue
            name = self._names[update] if isinstance(update, int) else update.node_id
            if written_at >= self._latest_written_at.get(name, -math.inf):
                self._latest_written_at[name] = written_at
                newest[name] = (written_at, update)
        for name, (written_at, update) in newest.items():
            if isinstance(update, int):
                self._emit(RemoteDemand(name, ()), now)
                self._emit(LivenessUpdate(name, Liveness.SUSPECT), now)
            else:
                liveness = Liveness.SUSPECT if update.is_draining else Liveness.LIVE
                self._emit(Gossiped(update, liveness, written_at, written_at - ARRIVAL_S), now)

    def apply_local_report(self, state: WorkerState, stream: int) -> None:
        if self._emit(Reported(state, is_streamed=True, stream=stream), self._event_queue.now):
            now = self._event_queue.now
            in_use = self._models_in_use.update(state, now)
            models = {name: published_status(status, in_use, state.slots) for name, status in state.models.items()}
            if state.catalogue is not None and (state.pools or any(model.footprint for model in state.catalogue)):
                self._own_catalogue = state.catalogue
            catalogue = self._own_catalogue or (state.catalogue if self._state is None else None)
            self._schedule_write(replace(state, models=models, outcomes=(), catalogue=catalogue))
            if now - self._demand_published_at >= DEMAND_EVERY_S:
                self._demand_published_at = now
                self._records.broadcast(self._number, RemoteDemand(state.node_id, tuple(rates_to_publish(self._demand, now).items())))

    def local_stream_lost(self, node_id: str) -> None:
        self._emit(LivenessUpdate(node_id, Liveness.SUSPECT), self._event_queue.now)
        if self._state is not None:
            self._schedule_write(replace(self._state, is_draining=True))

    def _schedule_write(self, state: WorkerState) -> None:
        """Store the new state of the sidecar's own worker, and schedule sending it to the other sidecars."""
        gap_s = PUBLISH.publish_gap_s(len(self._names))
        if self._state is not None and _resident_models(self._state) != _resident_models(state):
            gap_s = 0.0  # changes to resident models are cold records, which are sent without delay
        elif self._state is not None and _load(self._state) == _load(state):
            gap_s = PUBLISH.heartbeat_s
        if self._state is not None and state.catalogue is None and self._state.catalogue is not None and self._written_at == -math.inf:
            state = replace(state, catalogue=self._state.catalogue)
        self._state = state
        due_at = max(self._event_queue.now, self._written_at + gap_s)
        if due_at < self._due_at:
            self._due_at = due_at
            self._event_queue.at(due_at, self._write, due_at)

    def _write(self, at: float) -> None:
        if at != self._due_at or self._state is None:
            return
        self._written_at, self._due_at = self._event_queue.now, math.inf
        self._records.broadcast(self._number, self._state)
        self._schedule_write(self._state)

    def crash(self) -> None:
        """Simulate a crash of this gossip node: stop sending and receiving state updates."""
        self._due_at = math.inf
        self._state = None
        self._records.leave(self._number)


def _load(state: WorkerState) -> tuple[object, ...]:
    return (state.queue_depth, state.busy_slots, state.is_draining)


def _resident_models(state: WorkerState) -> tuple[object, ...]:
    tiers = [(name, stored.tier) for name, stored in state.stored.items()]
    return (*[(status.name, status.phase, status.in_flight) for status in state.models.values()], *tiers)
