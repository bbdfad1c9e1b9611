"""The simulated gossip control plane: one sidecar per worker, each scheduling from its own copy of the cluster state.

Clients call their assigned sidecar first, then the following ones. Clusters of up to PROTOCOL_NODES workers run the real gossip protocol.
Larger ones delay each update by a random time instead (`roost.sim.planes.staleness`), and only the sidecars that clients call (`entries` of
them) track the cluster state.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from roost.cluster.decision import PlacementRequest
from roost.cluster.replica import model_of
from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import WorkerState
from roost.flow.config import REACH_TIMEOUT_S
from roost.gossip.core.tenant_bypass import TenantBypass
from roost.gossip.protocol.events import Event, MemberChanged
from roost.scheduler.decider import Decider
from roost.scheduler.effects import CommandEffect, LoadEffect
from roost.scheduler.inputs import TimePassed
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.planes.base import SchedulerClient, SchedulerEndpoint
from roost.sim.planes.gossip_network import GossipNetwork
from roost.sim.planes.oracles import Oracles
from roost.sim.planes.report_links import Reports, SimReportLink
from roost.sim.planes.scheduler import SimScheduler
from roost.sim.planes.sidecars import DelayedRecords, DelayedView, ProtocolView, SidecarView
from roost.sim.planes.staleness import Staleness
from roost.sim.seeds import rng_for
from roost.sim.workers.worker import SimWorker

PROTOCOL_NODES: Final = 50  # at this size the protocol takes a few seconds per simulated minute
WARM_S: Final = 8.0  # warm-up before time 0, so that every sidecar knows every worker
PRUNE_S: Final = 1.0

MakeScheduler = Callable[[ClusterView, str, str], Decider]
"""Builds a scheduler from its view, its name and the ID of the sidecar's worker."""


@dataclass(slots=True)
class _Sidecar:
    view: SidecarView
    scheduler: SimScheduler
    bypass: TenantBypass


class _SidecarReportReceiver:
    """Delivers a simulated worker's state reports to the scheduler that runs beside it (its sidecar), unless that has crashed."""

    def __init__(self, plane: SimGossipPlane, number: int) -> None:
        self._plane = plane
        self._number = number

    @property
    def is_up(self) -> bool:
        return self._plane.sidecar(self._number) is not None

    def report(self, state: WorkerState, stream: int) -> None:
        sidecar = self._plane.sidecar(self._number)
        if sidecar is not None:
            sidecar.view.apply_local_report(state, stream)
            self._plane.granted.share_report(sidecar.scheduler, state)

    def stream_lost(self, node_id: str, epoch: int, stream: int) -> None:
        del epoch, stream
        sidecar = self._plane.sidecar(self._number)
        if sidecar is not None:
            sidecar.view.local_stream_lost(node_id)


class SimGossipPlane:
    """Simulates a control plane in which each worker has its own scheduler (sidecar), and sidecars share state by gossip.

    - `entries`: how many sidecars receive client requests.
    - `is_protocol`: whether to run the real gossip code. Otherwise updates arrive after random delays.
    - `interval_s`: the time between gossip rounds.
    - `granted`: the kinds of data to share instantly, to measure the cost of gossip delay. Raises ValueError without `is_protocol`.
    """

    name = "gossip"

    def __init__(  # noqa: PLR0913  # mirrors Simulation's arguments
        self,
        event_queue: EventQueue,
        workers: Sequence[SimWorker],
        reports: Reports,
        make_scheduler: MakeScheduler,
        *,
        seed: int,
        note: Callable[[str], None],
        entries: int,
        is_protocol: bool,
        is_second: bool = False,
        interval_s: float = 0.0,
        granted: Collection[str] = (),
    ) -> None:
        if granted and not is_protocol:
            raise ValueError('granted: requires the real gossip protocol; pass gossip_model="protocol"')
        self.granted = Oracles(granted, event_queue, self._live_schedulers)
        self._event_queue = event_queue
        self._workers = workers
        self._names = [worker.node_id for worker in workers]
        self._numbers = {name: number for number, name in enumerate(self._names)}
        self._make_scheduler = make_scheduler
        self.deciders: list[Decider] = []  # one per sidecar start
        self._delay_s = reports.delay_s
        self._note = note
        self._is_protocol = is_protocol
        self._entries = range(len(workers)) if is_protocol else range(entries)
        self._sidecars: list[_Sidecar | None] = [None] * len(workers)
        self._starts = 0
        self._logged: set[tuple[str, str]] = set()
        self._network = GossipNetwork(event_queue, self._names, seed, self._on_node_event, interval_s=interval_s)
        self._delayed_records = DelayedRecords(event_queue, Staleness(len(workers)), rng_for(seed, "rumours"))
        self._seeds = rng_for(seed, "seeds of joiners")
        rng = rng_for(seed, "links to sidecars")
        self._links: list[SimReportLink] = []
        for worker in workers:
            if is_second:
                worker.add_second_scheduler()
            self._links.append(
                SimReportLink(worker, _SidecarReportReceiver(self, worker.number), reports, event_queue, rng, is_second=is_second)
            )

    def sidecar(self, number: int) -> _Sidecar | None:
        """Return the worker's sidecar, or None while it is down."""
        return self._sidecars[number]

    def _live_schedulers(self) -> Iterator[SimScheduler]:
        return (sidecar.scheduler for sidecar in self._sidecars if sidecar is not None)

    def start(self) -> None:
        """Form the gossip cluster and connect the workers. This warm-up ends at virtual time 0, with every sidecar knowing all workers."""
        if self._is_protocol:
            self._network.form()
        for number in range(len(self._workers)):
            self._boot(number)
        self._event_queue.run_until(0.0)

    # --- scheduling ---

    @property
    def endpoints(self) -> tuple[SchedulerEndpoint, ...]:
        return (self,)

    @property
    def is_reachable(self) -> bool:
        return any(self._sidecars[number] is not None for number in self._entries)

    def schedule(self, req: SimRequest, request: PlacementRequest, client: SchedulerClient) -> None:
        self._try_sidecars((req, request, client, 0))

    def _try_sidecars(self, call: tuple[SimRequest, PlacementRequest, SchedulerClient, int]) -> None:
        """Simulate a client trying the per-worker schedulers in turn until one is reachable, starting with the one assigned to it.

        For each scheduler behind a network partition, the client waits for a timeout before it tries the next.
        """
        req, request, client, passed = call
        count = len(self._entries)
        for step in range(passed, count):
            number = (req.first_sidecar + step) % count
            sidecar = self._sidecars[number]
            if number in self._partitioned():
                later = (req, request, client, step + 1)
                self._event_queue.at(self._event_queue.now + REACH_TIMEOUT_S, self._try_sidecars, later)
                return
            if sidecar is not None:
                self.granted.share_demand(sidecar.scheduler, request)
                sidecar.scheduler.schedule(req, sidecar.bypass.admit(request), client)
                return
        client.unreachable(req)

    def _partitioned(self) -> set[int]:
        return self._network.partitioned if self._is_protocol else self._delayed_records.partitioned

    # --- gossip events and commands ---

    def _on_node_event(self, number: int, event: Event) -> None:
        sidecar = self._sidecars[number]
        if sidecar is None or not isinstance(sidecar.view, ProtocolView):
            return
        sidecar.view.local.handle_node_event(event)
        if isinstance(event, MemberChanged):
            self._log_once(event.member.name, event.transition.value)
        if sidecar.scheduler.needs_fresh_view:
            sidecar.view.refresh()

    def _send_command(self, command: CommandEffect) -> None:
        """Send a command to a worker through its sidecar."""
        if isinstance(command, LoadEffect):
            self.granted.share_load(command.node_id, model_of(command.model))
        self._event_queue.at(self._event_queue.now + 2 * self._delay_s, self._deliver_command, command)

    def _deliver_command(self, command: CommandEffect) -> None:
        number = self._numbers[command.node_id]
        if number not in self._partitioned():
            self._workers[number].run_command(command)

    def _log_once(self, name: str, what: str) -> None:
        """Add a gossip membership change, such as a worker's death, to the simulation's timeline when a node first detects it."""
        if self._event_queue.now > 0 and (name, what) not in self._logged:
            self._logged.add((name, what))
            self._note(f"a sidecar finds {name} {what}")

    def _tick(self, target: tuple[int, _Sidecar]) -> None:
        number, sidecar = target
        node = self._network.nodes[number]
        if self._sidecars[number] is sidecar and node is not None and isinstance(sidecar.view, ProtocolView):
            sidecar.view.local.forget_pruned([peer.name for peer in node.peers()], self._names[number], self._event_queue.now)
            if sidecar.scheduler.decider.planner.background.is_active:
                sidecar.view.refresh()
            sidecar.scheduler.handle_event(TimePassed(), self._event_queue.now)
            self._event_queue.at(self._event_queue.now + PRUNE_S, self._tick, target)

    # --- crashes and restarts ---

    def _boot(self, number: int) -> None:
        self._starts += 1
        catalogue = self._workers[number].catalogue_models()
        decider = self._make_scheduler(ClusterView(dead_after_s=NEVER_S, catalogue=catalogue), f"g{self._starts}", self._names[number])
        self.deciders.append(decider)
        scheduler = SimScheduler(self._event_queue, decider, send_command=self._send_command)
        view: SidecarView
        if self._is_protocol:
            view = ProtocolView(number, scheduler, self._network, self._event_queue, self.granted)
        else:
            view = DelayedView(
                number, self._names, scheduler, self._delayed_records, self._event_queue, is_listening=number in self._entries
            )
        scheduler.refresh, scheduler.decided = view.refresh, partial(self.granted.share_decision, scheduler)
        sidecar = _Sidecar(view, scheduler, TenantBypass(decider, view.refresh))
        self._sidecars[number] = sidecar
        if self._is_protocol:
            self._event_queue.at(self._event_queue.now + PRUNE_S, self._tick, (number, sidecar))
            self._network.flush(number)
        self._links[number].connect()

    def worker_crashed(self, number: int) -> None:
        """Crash the worker's sidecar along with the worker."""
        sidecar, self._sidecars[number] = self._sidecars[number], None
        self._links[number].lost()
        if self._is_protocol:
            self._network.crash(number)
        if sidecar is None:
            return
        if isinstance(sidecar.view, DelayedView):
            sidecar.view.crash()
            self._delayed_records.mark_silent([number])
        for req, client in sidecar.scheduler.crash():
            client.unreachable(req)

    def worker_booted(self, number: int) -> None:
        if self._is_protocol:
            others = [other for other, node in enumerate(self._network.nodes) if node is not None]
            seeds = [others[self._seeds.randrange(len(others))] for _ in range(2)] if others else []
            self._network.boot(number, seeds)
        self._boot(number)

    def crash_coordinator(self) -> None:
        """Do nothing: a gossip-only cluster has no coordinator."""

    def boot_coordinator(self) -> None:
        """Do nothing: a gossip-only cluster has no coordinator."""

    def partition(self, numbers: frozenset[int]) -> None:
        self._network.partitioned = self._network.partitioned | numbers
        self._delayed_records.partitioned = self._delayed_records.partitioned | numbers
        if not self._is_protocol:
            inside = sorted(numbers)
            outside = [number for number in range(len(self._workers)) if number not in numbers]
            self._delayed_records.mark_silent(inside, among=outside)
            self._delayed_records.mark_silent(outside, among=inside)

    def heal(self, numbers: frozenset[int]) -> None:
        self._network.partitioned = self._network.partitioned - numbers
        self._delayed_records.partitioned = self._delayed_records.partitioned - numbers
