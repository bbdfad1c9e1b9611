"""Let simulated sidecars (per-worker schedulers) share data instantly, as no real cluster can, to measure what gossip delay costs.

- `demand`: each sidecar includes the others' requests in its per-model request rates.
- `reservations`: each knows where the others just sent requests for ready models.
- `loads`: each knows where the others just started a model load, so that it does not start a duplicate.
- `news`: each receives every worker's full reports.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from roost.cluster.decision import Action, Decision, PlacementRequest
from roost.cluster.worker_state import Liveness, WorkerState
from roost.gossip.core.local_view import ARRIVAL_S, EventSink
from roost.scheduler.inputs import Gossiped, RemoteDemand, SchedulerInput
from roost.scheduler.state.reservations import Reservation
from roost.sim.event_queue import EventQueue
from roost.sim.planes.scheduler import SimScheduler

DEMAND, RESERVATIONS, LOADS, REPORTS = "demand", "reservations", "loads", "news"
SHARED_KINDS: Final = (DEMAND, RESERVATIONS, LOADS, REPORTS)


class Oracles:
    """Lets simulated schedulers share state instantly, to measure how much gossip delay hurts routing.

    `kinds` selects the state to share, such as "demand" for request rates. Raises ValueError for an unknown kind.
    """

    def __init__(self, kinds: Collection[str], event_queue: EventQueue, live_schedulers: Callable[[], Iterator[SimScheduler]]) -> None:
        if unknown := sorted(set(kinds) - set(SHARED_KINDS)):
            raise ValueError(f"granted: {unknown[0]!r} is not one of {', '.join(SHARED_KINDS)}")
        self._kinds = frozenset(kinds)
        self._event_queue = event_queue
        self._live_schedulers = live_schedulers

    def filter_gossip(self, emit: EventSink) -> EventSink:
        """Wrap a simulated scheduler's event callback so that it ignores gossip about data that the simulator already shares instantly."""

        def emit_unless_granted(event: SchedulerInput, now: float) -> bool:
            is_granted = (
                REPORTS in self._kinds if isinstance(event, Gossiped) else isinstance(event, RemoteDemand) and DEMAND in self._kinds
            )
            return is_granted or emit(event, now)

        return emit_unless_granted if self._kinds else emit

    def share_demand(self, at: SimScheduler, request: PlacementRequest) -> None:
        for other in self._others(DEMAND, at):
            other.decider.placer.demand.record_arrival(request.model, self._event_queue.now)

    def share_decision(self, by: SimScheduler, request: PlacementRequest, decision: Decision) -> None:
        if decision.action is not Action.SERVE:
            self.share_load(decision.worker_id, request.model)
            return
        for other in self._others(RESERVATIONS, by):
            placer = other.decider.placer
            if (candidate := placer.fleet.get(decision.worker_id)) is not None:
                reservation = Reservation(decision.worker_id, request.model, request.priority, self._event_queue.now)
                placer._reservations.make(decision.decision_id, reservation)  # noqa: SLF001  # real schedulers cannot share reservations
                candidate.reserve()

    def share_load(self, node_id: str, model: str) -> None:
        for each in self._others(LOADS, None):  # the deciding sidecar already knows, and ignores this
            each.decider.placer.record_load_command(node_id, model, self._event_queue.now)

    def share_report(self, to: SimScheduler, state: WorkerState) -> None:
        now = self._event_queue.now
        for other in self._others(REPORTS, to):
            other.handle_event(Gossiped(state, Liveness.LIVE, now, now - ARRIVAL_S), now)

    def _others(self, kind: str, one: SimScheduler | None) -> list[SimScheduler]:
        return [each for each in self._live_schedulers() if each is not one] if kind in self._kinds else []
