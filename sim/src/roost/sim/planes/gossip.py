"""The simulated gossip plane: one sidecar per worker, each scheduling from its own view.

Clients call their home sidecar first, then the following ones. Up to PROTOCOL_NODES workers, the real protocol runs. Larger clusters use
sampled delays (`roost.sim.planes.staleness`), and only the `entries` sidecars that clients call keep a view.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import WorkerState
from roost.flow.config import REACH_TIMEOUT_S
from roost.gossip.protocol.events import Event, MemberChanged
from roost.placement.decider import Decider
from roost.placement.effects import Errand, LoadEffect
from roost.placement.inputs import TimePassed
from roost.placement.request import PlacementRequest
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

MakeDecider = Callable[[ClusterView, str, str], Decider]
"""Builds a scheduler from its view, its name and the ID of the sidecar's worker."""


@dataclass(slots=True)
class _Sidecar:
    known: SidecarView
    deciding: SimScheduler


class _Ear:
    """Delivers one worker's reports to its sidecar, if the sidecar is up."""

    def __init__(self, plane: SimGossipPlane, number: int) -> None:
        self._plane = plane
        self._number = number

    @property
    def is_up(self) -> bool:
        return self._plane.sidecar(self._number) is not None

    def report(self, state: WorkerState, stream: int) -> None:
        sidecar = self._plane.sidecar(self._number)
        if sidecar is not None:
            sidecar.known.own_report(state, stream)
            self._plane.granted.reported(sidecar.deciding, state)

    def stream_lost(self, node_id: str, epoch: int, stream: int) -> None:
        del epoch, stream
        sidecar = self._plane.sidecar(self._number)
        if sidecar is not None:
            sidecar.known.own_lost(node_id)


class SimGossipPlane:
    """Simulated sidecars. Clients call `entries` of them. `is_protocol` runs the real protocol instead of sampled delays.

    For `interval_s`, see `GossipNetwork`; for `granted`, see `roost.sim.planes.oracles`. Raises ValueError if `granted` is set without the
    protocol.
    """

    name = "gossip"

    def __init__(  # noqa: PLR0913  # mirrors Simulation's arguments
        self,
        agenda: EventQueue,
        machines: Sequence[SimWorker],
        reports: Reports,
        make_decider: MakeDecider,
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
        self.granted = Oracles(granted, agenda, self._living)
        self._agenda = agenda
        self._machines = machines
        self._names = [machine.node_id for machine in machines]
        self._numbers = {name: number for number, name in enumerate(self._names)}
        self._make_decider = make_decider
        self.deciders: list[Decider] = []  # one per sidecar start
        self._delay_s = reports.delay_s
        self._note = note
        self._is_protocol = is_protocol
        self._entries = range(len(machines)) if is_protocol else range(entries)
        self._sidecars: list[_Sidecar | None] = [None] * len(machines)
        self._lives = 0
        self._noted: set[tuple[str, str]] = set()
        self._network = GossipNetwork(agenda, self._names, seed, self._heard, interval_s=interval_s)
        self._rumours = DelayedRecords(agenda, Staleness(len(machines)), rng_for(seed, "rumours"))
        self._seeds = rng_for(seed, "seeds of joiners")
        rng = rng_for(seed, "links to sidecars")
        self._links: list[SimReportLink] = []
        for machine in machines:
            if is_second:
                machine.also_tell()
            self._links.append(SimReportLink(machine, _Ear(self, machine.number), reports, agenda, rng, is_second=is_second))

    def sidecar(self, number: int) -> _Sidecar | None:
        """Return the worker's sidecar, or None while it is down."""
        return self._sidecars[number]

    def _living(self) -> Iterator[SimScheduler]:
        return (sidecar.deciding for sidecar in self._sidecars if sidecar is not None)

    def start(self) -> None:
        """Form the cluster, connect the workers, and run until time 0 so that all views are complete."""
        if self._is_protocol:
            self._network.form()
        for number in range(len(self._machines)):
            self._boot(number)
        self._agenda.run_until(0.0)

    # --- scheduling ---

    @property
    def doors(self) -> tuple[SchedulerEndpoint, ...]:
        return (self,)

    @property
    def answers(self) -> bool:
        return any(self._sidecars[number] is not None for number in self._entries)

    def ask(self, flight: SimRequest, request: PlacementRequest, asker: SchedulerClient) -> None:
        self._ask_from((flight, request, asker, 0))

    def _ask_from(self, question: tuple[SimRequest, PlacementRequest, SchedulerClient, int]) -> None:
        """Call the client's home sidecar, or the next one that is up. Each partitioned sidecar on the way costs a timeout."""
        flight, request, asker, passed = question
        count = len(self._entries)
        for step in range(passed, count):
            number = (flight.home + step) % count
            sidecar = self._sidecars[number]
            if number in self._cut():
                later = (flight, request, asker, step + 1)
                self._agenda.at(self._agenda.now + REACH_TIMEOUT_S, self._ask_from, later)
                return
            if sidecar is not None:
                self.granted.asked(sidecar.deciding, request)
                sidecar.deciding.ask(flight, request, asker)
                return
        asker.unreachable(flight)

    def _cut(self) -> set[int]:
        return self._network.cut if self._is_protocol else self._rumours.cut

    # --- gossip events and commands ---

    def _heard(self, number: int, event: Event) -> None:
        sidecar = self._sidecars[number]
        if sidecar is None or not isinstance(sidecar.known, ProtocolView):
            return
        sidecar.known.happened(event)
        if isinstance(event, MemberChanged):
            self._note_once(event.member.name, event.happening.value)
        if sidecar.deciding.awaits_news:
            sidecar.known.refresh()

    def _have_done(self, errand: Errand) -> None:
        """Send a command to a worker through its sidecar."""
        if isinstance(errand, LoadEffect):
            self.granted.told_to_load(errand.node_id, errand.model)
        self._agenda.at(self._agenda.now + 2 * self._delay_s, self._reach, errand)

    def _reach(self, errand: Errand) -> None:
        number = self._numbers[errand.node_id]
        if number not in self._cut():
            self._machines[number].obey(errand)

    def _note_once(self, name: str, what: str) -> None:
        """Log a membership change only for the first sidecar that detects it."""
        if self._agenda.now > 0 and (name, what) not in self._noted:
            self._noted.add((name, what))
            self._note(f"a sidecar finds {name} {what}")

    def _tick(self, told: tuple[int, _Sidecar]) -> None:
        number, sidecar = told
        node = self._network.nodes[number]
        if self._sidecars[number] is sidecar and node is not None and isinstance(sidecar.known, ProtocolView):
            sidecar.known.local.forget_pruned([peer.name for peer in node.peers()], self._names[number], self._agenda.now)
            if sidecar.deciding.decider.planning.initiative.acts:
                sidecar.known.refresh()
            sidecar.deciding.hear(TimePassed(), self._agenda.now)
            self._agenda.at(self._agenda.now + PRUNE_S, self._tick, told)

    # --- crashes and restarts ---

    def _boot(self, number: int) -> None:
        self._lives += 1
        catalogue = self._machines[number].catalogue_models()
        decider = self._make_decider(ClusterView(dead_after_s=NEVER_S, catalogue=catalogue), f"g{self._lives}", self._names[number])
        self.deciders.append(decider)
        deciding = SimScheduler(self._agenda, decider, load=self._have_done)
        known: SidecarView
        if self._is_protocol:
            known = ProtocolView(number, deciding, self._network, self._agenda, self.granted)
        else:
            known = DelayedView(number, self._names, deciding, self._rumours, self._agenda, is_listening=number in self._entries)
        deciding.refresh, deciding.decided = known.refresh, partial(self.granted.decided, deciding)
        sidecar = _Sidecar(known, deciding)
        self._sidecars[number] = sidecar
        if self._is_protocol:
            self._agenda.at(self._agenda.now + PRUNE_S, self._tick, (number, sidecar))
            self._network.settle(number)
        self._links[number].connect()

    def worker_crashed(self, number: int) -> None:
        """Crash the worker's sidecar along with the worker."""
        sidecar, self._sidecars[number] = self._sidecars[number], None
        self._links[number].lost()
        if self._is_protocol:
            self._network.crash(number)
        if sidecar is None:
            return
        if isinstance(sidecar.known, DelayedView):
            sidecar.known.fall()
            self._rumours.miss([number])
        for flight, asker in sidecar.deciding.fall():
            asker.unreachable(flight)

    def worker_booted(self, number: int) -> None:
        if self._is_protocol:
            others = [other for other, node in enumerate(self._network.nodes) if node is not None]
            seeds = [others[self._seeds.randrange(len(others))] for _ in range(2)] if others else []
            self._network.boot(number, seeds)
        self._boot(number)

    def crash_decider(self) -> None:
        """Do nothing: this plane has no coordinator."""

    def boot_decider(self) -> None:
        """Do nothing: this plane has no coordinator."""

    def part(self, numbers: frozenset[int]) -> None:
        self._network.cut = self._network.cut | numbers
        self._rumours.cut = self._rumours.cut | numbers
        if not self._is_protocol:
            inside = sorted(numbers)
            outside = [number for number in range(len(self._machines)) if number not in numbers]
            self._rumours.miss(inside, among=outside)
            self._rumours.miss(outside, among=inside)

    def heal(self, numbers: frozenset[int]) -> None:
        self._network.cut = self._network.cut - numbers
        self._rumours.cut = self._rumours.cut - numbers

    def __repr__(self) -> str:
        up = sum(sidecar is not None for sidecar in self._sidecars)
        return f"<SimGossipPlane {up} of {len(self._sidecars)} sidecars up, {'protocol' if self._is_protocol else 'sampled delays'}>"
