"""Simulated clients. Each request runs the real client state machine (`roost.flow`); this module only schedules its steps in time.

All simulated clients share one scheduler pool, one set of observed service times and one cache of known workers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from roost.cluster.errors import HandedOver, NoCapacity, RoostError
from roost.cluster.worker_state import CacheResult
from roost.flow.config import MAX_ATTEMPTS, SILENCE_S, FlowConfig
from roost.flow.effects import CallScheduler, CallWorker, Effect, Fail, Pause
from roost.flow.errors import Failure
from roost.flow.events import Decided, FlowEvent, SchedulerRejected, Unreachable, WorkerLost, WorkerRejected
from roost.flow.flow import Flow
from roost.flow.known_workers import KnownWorkers
from roost.flow.schedulers import SchedulerPool
from roost.flow.service_times import ObservedServiceTimes
from roost.flow.stream_events import Completed, FinishReason, Timings, Token, Usage
from roost.flow.worker_failures import FailureKind, failure_kind_of
from roost.placement.decision import Action, Decision
from roost.placement.queueing.fairness import Tenant
from roost.placement.request import PlacementRequest
from roost.placement.rng import Rng
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.planes.base import SchedulerClient, SimPlane
from roost.sim.records import FAILED, REFUSED
from roost.sim.request_log import RequestLog
from roost.sim.workers.worker import SimWorker
from roost.worker.core.jobs import Job


@dataclass(frozen=True, slots=True)
class Delays:
    """Network and processing delays, in seconds.

    `ask_s` is the round trip to the scheduler, `send_s` the time from client to worker, and `reply_s` the time back. The first two vary
    uniformly by the fraction `spread` per message, so different seeds reorder the events of one trace.
    """

    ask_s: float = 0.0
    send_s: float = 0.0
    reply_s: float = 0.0
    spread: float = 0.0

    def __post_init__(self) -> None:
        if not 0.0 <= self.spread <= 1.0:
            raise ValueError(f"spread must be 0-1 (got {self.spread})")
        for name in ("ask_s", "send_s", "reply_s"):
            if not 0.0 <= getattr(self, name) < math.inf:
                raise ValueError(f"{name} must be 0 or more (got {getattr(self, name)})")


NO_DELAYS = Delays()


USUAL_TIMEOUT_S = 300.0
_COMPLETED = Completed(FinishReason.LENGTH, Usage(), Timings(), None)
_RESULTS = {found: found.value for found in CacheResult}  # `Enum.value` is slow
_FIRST_TOKEN = Token(0, -1, "")
_DIED = WorkerLost("the worker died")
_HANDED_OVER = WorkerRejected(HandedOver("its worker"), failure_kind_of(HandedOver("its worker")))
_UNREACHABLE = Unreachable(Failure("plane", "no scheduler is reachable"))


@dataclass(frozen=True, slots=True)
class ClientConfig:
    """Client settings. `may_queue` lets requests wait in the scheduler's queue.

    `timeout_s` is sent to schedulers as the deadline. If it is None, clients use DEFAULT_TIMEOUT_S and send no deadline.
    """

    max_attempts: int = MAX_ATTEMPTS
    timeout_s: float | None = None
    may_queue: bool = False

    def terms(self) -> FlowConfig:
        """Return the flow config used for every request."""
        return FlowConfig(
            self.timeout_s or USUAL_TIMEOUT_S,
            is_told=self.timeout_s is not None,
            max_attempts=self.max_attempts,
            may_wait=self.may_queue,
        )


class Clients(SchedulerClient):
    """Runs all client requests of a simulation. `ended` is called with each finished request."""

    def __init__(  # noqa: PLR0913
        self,
        agenda: EventQueue,
        plane: SimPlane,
        machines: Sequence[SimWorker],
        ledger: RequestLog,
        rng: Rng,
        delay_rng: Rng,
        *,
        delays: Delays,
        manners: ClientConfig,
    ) -> None:
        self._agenda = agenda
        self._doors = {door.name: door for door in plane.doors}
        self._deciders = SchedulerPool(tuple(self._doors)[:1], tuple(self._doors)[1:])
        self._is_probing = False
        self._machines = {machine.node_id: machine for machine in machines}
        self._ledger = ledger
        self._rng = rng
        self._delay_rng = delay_rng
        self._delays = delays
        self._terms = manners.terms()
        self._served_times = ObservedServiceTimes()
        self._known_workers: KnownWorkers[Decision] = KnownWorkers()
        self.ended: Callable[[SimRequest], None] | None = None
        self._recalls = {model: partial(self._recall, model) for model in ledger.models}
        self._requests: dict[tuple[str, int, bool, Tenant | None], PlacementRequest] = {}
        self._cut: dict[int, float] = {}
        self._held: list[SimRequest] = []
        for machine in machines:
            machine.ended = self.served
            machine.refused = self._lost_place
            machine.handed_over = self._handed_over

    def begin(self, flight: SimRequest) -> None:
        """Start a newly arrived request."""
        terms, served_s = self._terms, 0.0
        if terms.is_told:
            served_s = self._served_times.expected_s((flight.model, flight.output_tokens))
            self._agenda.at(flight.arrival_s + terms.timeout_s, self._time_out, flight)
        flow: Flow[str, Decision] = Flow(
            terms, self._deciders, self._rng, self._agenda.now, served_s=served_s, recall=self._recalls[flight.model]
        )
        flight.flow = flow
        self._do(flight, flow.begin(), FAILED)

    def _do(self, flight: SimRequest, effect: Effect[str, Decision], otherwise: str) -> None:
        """Perform the flow's next step. If the flow gives up, close the request with `failure_result`."""
        now, delays = self._agenda.now, self._delays
        match effect:
            case CallScheduler():
                if delays.ask_s:
                    self._agenda.at(now + self._drawn_s(delays.ask_s), self._ask, (flight, effect))
                else:
                    self._ask((flight, effect))
            case CallWorker():
                decision = effect.decision
                machine = self._machines[decision.worker_id]
                flight.decision = decision
                self._ledger.sent(flight.number, machine.number, decision.action)
                if delays.send_s:
                    self._agenda.at(now + self._drawn_s(delays.send_s), self._reach, (flight, machine))
                else:
                    self._reach((flight, machine))
            case Pause():
                self._agenda.at(now + effect.wait_s, self._wake, flight)
            case Fail():
                self._close(flight, otherwise)

    def _drawn_s(self, mean_s: float) -> float:
        spread = self._delays.spread
        return mean_s if not spread else mean_s * (1.0 + spread * (2.0 * self._delay_rng.random() - 1.0))

    def _hear(self, flight: SimRequest, heard: FlowEvent[Decision], otherwise: str) -> None:
        flow = flight.flow
        assert flow is not None  # noqa: S101  # it has begun
        if not flow.is_over:  # otherwise the client has already given up
            self._do(flight, flow.hear(heard, self._agenda.now), otherwise)

    def _recall(self, model: str, left_out: frozenset[str]) -> Decision | None:
        """Pick a known worker when no scheduler is reachable. The decision has no ID, so nothing is reserved or reported."""
        known = self._known_workers.recall(model, left_out)
        return None if known is None else replace(known, decision_id="", action=Action.SERVE, moves=())

    def _wake(self, flight: SimRequest) -> None:
        assert flight.flow is not None  # noqa: S101  # it has begun
        self._do(flight, flight.flow.handle_timer(self._agenda.now), FAILED)

    def _time_out(self, flight: SimRequest) -> None:
        """Handle the client's timeout: cancel the request on its worker and fail it."""
        flow = flight.flow
        if flow is None or flow.is_over:
            return
        if flight.machine is not None:
            flight.machine.leave(flight, is_ok=False)
        self._do(flight, flow.handle_timer(self._agenda.now), FAILED)

    def _ask(self, asked: tuple[SimRequest, CallScheduler[str]]) -> None:
        flight, ask = asked
        self._doors[ask.target].ask(flight, self._request(flight, ask), self)

    def _request(self, flight: SimRequest, ask: CallScheduler[str]) -> PlacementRequest:
        if ask.excluded or ask.deadline_s or flight.excluded:
            return PlacementRequest(
                "",
                flight.model,
                flight.priority,
                deadline_s=ask.deadline_s,
                excluded=ask.excluded | flight.excluded,
                may_queue=ask.may_wait,
                tenant=flight.tenant,
            )
        key = (flight.model, flight.priority, ask.may_wait, flight.tenant)
        request = self._requests.get(key)
        if request is None:
            request = PlacementRequest("", flight.model, flight.priority, may_queue=ask.may_wait, tenant=flight.tenant)
            self._requests[key] = request
        return request

    # --- scheduler responses (`SchedulerClient`) ---

    def decided(self, flight: SimRequest, decision: Decision) -> None:
        self._hear(flight, Decided(decision), FAILED)

    def refused(self, flight: SimRequest, error: RoostError) -> None:
        self._hear(flight, SchedulerRejected(error), REFUSED)

    def unreachable(self, flight: SimRequest) -> None:
        self._hear(flight, _UNREACHABLE, FAILED)
        if not self._is_probing:
            self._probe_later()

    def _probe_later(self) -> None:
        at = self._deciders.next_probe()
        self._is_probing = at is not None
        if at is not None:
            self._agenda.at(at, self._probe, None)

    def _probe(self, _: None) -> None:
        now = self._agenda.now
        for target in self._deciders.to_probe(now):
            (self._deciders.answered if self._doors[target].answers else self._deciders.failed)(target, now)
        self._probe_later()

    # --- at the worker ----------------------------------------------------------------------------

    def _reach(self, sent: tuple[SimRequest, SimWorker]) -> None:
        flight, machine = sent
        if flight.flow is None or flight.flow.is_over:
            return
        if machine.number in self._cut:
            self._agenda.at(self._agenda.now + SILENCE_S, self._unanswered, flight)
            return
        if not machine.is_up:
            self._hear(flight, _DIED, FAILED)
            return
        try:
            machine.arrive(flight)
        except NoCapacity as error:
            self._hear(flight, WorkerRejected(error, FailureKind.BUSY, error.retry_after_s), REFUSED)
        except RoostError as error:
            self._hear(flight, WorkerRejected(error, failure_kind_of(error)), REFUSED)

    def _unanswered(self, flight: SimRequest) -> None:
        self._hear(flight, WorkerLost("it accepted the call but did not respond"), FAILED)

    def _lost_place(self, flight: SimRequest, error: RoostError) -> None:
        flight.job, flight.first_at = None, -1.0 if flight.told_share == 0 else flight.first_at
        self._hear(flight, WorkerRejected(error, failure_kind_of(error)), REFUSED)

    def crashed(self, lost: Sequence[SimRequest]) -> None:
        """Fail over the requests that were on a crashed worker."""
        self._go_on(lost, _DIED)

    def _handed_over(self, flights: Sequence[SimRequest]) -> None:
        """Resume the requests that a worker has released for migration."""
        self._go_on(flights, _HANDED_OVER)

    def _go_on(self, flights: Sequence[SimRequest], heard: FlowEvent[Decision]) -> None:
        """Move requests to another worker. Those that received tokens resume after the last one, and the others restart."""
        for flight in flights:
            if flight.told_share == 0:
                flight.first_at = -1.0
            elif flight.job is not None and flight.flow is not None and not flight.flow.told:
                self._note_wait(flight, flight.job)
                self._hear(flight, _FIRST_TOKEN, FAILED)
            flight.job = None
            self._hear(flight, heard, FAILED)

    # --- completion ---

    def served(self, flight: SimRequest) -> None:
        """Record a request whose worker has sent its last token."""
        job, ledger, number = flight.job, self._ledger, flight.number
        if job is None or job.granted_at is None:
            raise AssertionError("a request that never ran was served")
        if self._cut and ledger.worker[number] in self._cut:
            self._held.append(flight)
            return
        reply_s, is_resumed = self._delays.reply_s, flight.told_share > 0
        ledger.ttft_s[number] = flight.first_at - flight.arrival_s + reply_s
        if not is_resumed:
            self._note_wait(flight, job)
        self._hear(flight, _COMPLETED, FAILED)
        if flight.decision is not None:
            self._known_workers.served(flight.model, flight.decision, job.cache_result)
        if self._terms.is_told and not is_resumed:
            self._served_times.note((flight.model, flight.output_tokens), self._agenda.now - job.granted_at)
        self._close(flight, _RESULTS[job.cache_result], reply_s)

    def _note_wait(self, flight: SimRequest, job: Job) -> None:
        """Record the request's wait times on the worker that produced its first token."""
        ledger, number = self._ledger, flight.number
        if job.granted_at is None:
            raise AssertionError("a request that never ran has no token")
        ledger.wait_s[number] = job.granted_at - flight.arrival_s
        queue_s = job.granted_at - job.accepted_at
        if job.cache_result is not CacheResult.HIT:
            load_s = min(queue_s, max(0.0, job.lease.residency.ready_at - job.accepted_at))
            ledger.load_s[number] = load_s
            queue_s -= load_s
        if queue_s:
            ledger.queue_s[number] = queue_s

    def _close(self, flight: SimRequest, result: str, reply_s: float = 0.0) -> None:
        flight.job = None
        attempts = 0 if flight.flow is None else flight.flow.attempt
        self._ledger.close(flight.number, result, self._agenda.now - flight.arrival_s + reply_s, attempts)
        if self.ended is not None:
            self.ended(flight)

    # --- network partitions ---

    def part(self, numbers: Sequence[int]) -> None:
        """Block all traffic to and from these workers."""
        for number in numbers:
            self._cut[number] = self._agenda.now

    def heal(self, numbers: Sequence[int]) -> None:
        """Reconnect these workers, and deliver the responses that they finished during the partition."""
        cut_at = {number: self._cut.pop(number) for number in numbers if number in self._cut}
        held, self._held = self._held, []
        for flight in held:
            if flight.flow is None or flight.flow.is_over:  # the client timed out during the partition
                continue
            since = cut_at.get(self._ledger.worker[flight.number])
            if since is not None and flight.first_at >= since:
                flight.first_at = self._agenda.now
            self.served(flight)

    def __repr__(self) -> str:
        return f"<Clients {self._ledger!r}, {len(self._cut)} workers cut off>"
