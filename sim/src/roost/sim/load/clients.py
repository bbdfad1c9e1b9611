"""Simulated clients. Each request runs the real client state machine (`roost.flow`); this module only schedules its steps in time.

All simulated clients share one list of schedulers, one set of observed service times and one cache of known workers.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from roost.cluster.decision import Action, Decision, LastWorker, PlacementRequest, Tenant
from roost.cluster.errors import HandedOver, NoCapacity, RoostError
from roost.cluster.prefix import NO_HASHES, TOKEN_BYTES, PromptHashes, TextBytes, block_ends
from roost.cluster.rng import Rng
from roost.cluster.tracking.run_times import UNKNOWN_RUN, RunTimes
from roost.cluster.worker_state import CacheResult
from roost.flow.config import BACKGROUND_WAIT_S, MAX_ATTEMPTS, SILENCE_S, FlowConfig
from roost.flow.effects import CallScheduler, CallWorker, Effect, Fail, Pause
from roost.flow.errors import Failure, is_deadline_miss
from roost.flow.events import Decided, FlowEvent, SchedulerRejected, Unreachable, WorkerLost, WorkerRejected
from roost.flow.flow import Flow
from roost.flow.known_workers import KnownWorkers, LastWorkers
from roost.flow.schedulers import SchedulerPool
from roost.flow.stream_events import Completed, FinishReason, Timings, Usage
from roost.flow.worker_failures import FailureKind, failure_kind_of
from roost.relay.routes import HttpChunk
from roost.sim.event_queue import EventQueue
from roost.sim.load.request import SimRequest
from roost.sim.planes.base import SchedulerClient, SimPlane
from roost.sim.records import FAILED, REFUSED
from roost.sim.request_log import RequestLog
from roost.sim.workers.worker import SimWorker
from roost.worker.core.jobs import Job


@dataclass(frozen=True, slots=True)
class Delays:
    """The simulated network and processing delays of a request, in seconds.

    - `ask_s`: the round trip from client to scheduler.
    - `send_s`, `reply_s`: the time from client to worker, and the time back.
    - `spread`: uniform jitter on `ask_s` and `send_s`, as a fraction. It lets different seeds reorder the events of one trace.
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


DEFAULT_TIMEOUT_S = 300.0
_COMPLETED = Completed(FinishReason.LENGTH, Usage(), Timings(), None)
_RESULTS = {found: found.value for found in CacheResult}  # `Enum.value` is slow
_FIRST_TOKEN = HttpChunk(b"", tokens=1, is_stream=True)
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

    def flow_config(self) -> FlowConfig:
        """Return the timeout and retry settings that every simulated request uses."""
        return FlowConfig(
            self.timeout_s or DEFAULT_TIMEOUT_S,
            is_timeout_explicit=self.timeout_s is not None,
            max_attempts=self.max_attempts,
            may_wait=self.may_queue,
        )


def _hashes_of(req: SimRequest) -> PromptHashes:
    if req.blocks is not None:
        return req.blocks.hashes(req.prompt_tokens, req.token_bytes)
    if not req.conversation:
        return NO_HASHES
    ends = block_ends(req.prompt_tokens * TOKEN_BYTES)
    blocks = [req.conversation << 32 | end for end in ends]
    return PromptHashes(tuple(blocks), TextBytes(ends[-1] if ends else 0))


class Clients(SchedulerClient):
    """Runs all client requests of a simulation. `ended` is called with each finished request."""

    def __init__(  # noqa: PLR0913
        self,
        event_queue: EventQueue,
        plane: SimPlane,
        workers: Sequence[SimWorker],
        request_log: RequestLog,
        rng: Rng,
        delay_rng: Rng,
        *,
        delays: Delays,
        config: ClientConfig,
    ) -> None:
        self._event_queue = event_queue
        self._endpoints = {endpoint.name: endpoint for endpoint in plane.endpoints}
        self._schedulers = SchedulerPool(tuple(self._endpoints)[:1], tuple(self._endpoints)[1:])
        self._is_probing = False
        self._workers = {worker.node_id: worker for worker in workers}
        self._request_log = request_log
        self._rng = rng
        self._delay_rng = delay_rng
        self._delays = delays
        self._flow_config = config.flow_config()
        self._run_times = RunTimes()
        self._known_workers: KnownWorkers[Decision] = KnownWorkers()
        self._last_workers: LastWorkers[Decision] = LastWorkers()
        self._last_turns: dict[int, Decision | None] = {}  # by open request: where its conversation was
        self.ended: Callable[[SimRequest], None] | None = None
        self._requests: dict[tuple[str, int, bool, Tenant | None], PlacementRequest] = {}
        self._partitioned_at: dict[int, float] = {}
        self._held: list[SimRequest] = []
        for worker in workers:
            worker.ended = self.served
            worker.rejected = self._rejected_while_queued
            worker.migrated = self._migrated

    def begin(self, req: SimRequest) -> None:
        """Start a newly arrived request."""
        flow_config, run = self._flow_config, UNKNOWN_RUN
        if req.is_background:
            timeout_s = flow_config.timeout_s + (0.0 if flow_config.is_timeout_explicit else BACKGROUND_WAIT_S)
            flow_config = replace(flow_config, timeout_s=timeout_s, may_wait=True, background_wait_s=BACKGROUND_WAIT_S)
        if flow_config.is_timeout_explicit:
            run = self._run_times.estimate(req.model, req.output_tokens, req.arrival_s) if flow_config.has_deadline else UNKNOWN_RUN
            self._event_queue.at(req.arrival_s + flow_config.timeout_s, self._time_out, req)
        flow: Flow[str, Decision] = Flow(
            flow_config, self._schedulers, self._rng, self._event_queue.now, run=run, recall=partial(self._recall, req.number, req.model)
        )
        req.flow = flow
        self._perform(req, flow.begin(), FAILED)

    def _perform(self, req: SimRequest, effect: Effect[str, Decision], failure_result: str) -> None:
        """Carry out a simulated client's next step for a request: call a scheduler, call a worker, wait before a retry, or give up.

        If the client gives up, `failure_result` is recorded as the request's result.
        """
        now, delays = self._event_queue.now, self._delays
        match effect:
            case CallScheduler():
                if delays.ask_s:
                    self._event_queue.at(now + self._jittered_s(delays.ask_s), self._call_scheduler, (req, effect))
                else:
                    self._call_scheduler((req, effect))
            case CallWorker():
                decision = effect.decision
                worker = self._workers[decision.worker_id]
                req.decision, req.time_left_s = decision, effect.time_left_s
                if decision.model:
                    req.group, req.model = req.group or req.model, decision.model
                    self._request_log.model[req.number] = self._request_log.models.index(decision.model)
                self._request_log.sent(req.number, worker.number, decision.action)
                if delays.send_s:
                    self._event_queue.at(now + self._jittered_s(delays.send_s), self._arrive_at_worker, (req, worker))
                else:
                    self._arrive_at_worker((req, worker))
            case Pause():
                self._event_queue.at(now + effect.wait_s, self._wake, req)
            case Fail():
                if is_deadline_miss(effect.error):
                    self._run_times.record_miss(req.model, now)
                self._close(req, failure_result)

    def _jittered_s(self, mean_s: float) -> float:
        spread = self._delays.spread
        return mean_s if not spread else mean_s * (1.0 + spread * (2.0 * self._delay_rng.random() - 1.0))

    def _handle_event(self, req: SimRequest, event: FlowEvent[Decision], failure_result: str) -> None:
        flow = req.flow
        assert flow is not None  # noqa: S101  # it has begun
        if not flow.is_over:  # otherwise the client has already given up
            self._perform(req, flow.handle_event(event, self._event_queue.now), failure_result)

    def _recall(self, number: int, model: str, excluded: frozenset[str]) -> Decision | None:
        """Choose a worker without a scheduler, by reusing one that served this model before. Return None if there is no such worker."""
        known = self._last_workers.if_usable(self._last_turns.get(number), excluded) or self._known_workers.recall(model, excluded)
        return None if known is None else replace(known, decision_id="", action=Action.SERVE, moves=(), short_context_tokens=0)

    def _wake(self, req: SimRequest) -> None:
        assert req.flow is not None  # noqa: S101  # it has begun
        self._perform(req, req.flow.handle_timer(self._event_queue.now), FAILED)

    def _time_out(self, req: SimRequest) -> None:
        """Handle the client's timeout: cancel the request on its worker and fail it."""
        flow = req.flow
        if flow is None or flow.is_over:
            return
        if req.worker is not None:
            req.worker.leave(req, is_ok=False)
        self._perform(req, flow.handle_timer(self._event_queue.now), FAILED)

    def _call_scheduler(self, pending: tuple[SimRequest, CallScheduler[str]]) -> None:
        req, call = pending
        request = self._request(req, call)
        if request.prefix:
            request = self._with_last_worker(req, request)
        self._endpoints[call.target].schedule(req, request, self)

    def _with_last_worker(self, req: SimRequest, request: PlacementRequest) -> PlacementRequest:
        """Add the worker that served the conversation's last turn. The first call for a request looks it up."""
        if not req.hashes.blocks:
            req.hashes = PromptHashes(request.prefix, request.prefix_bytes)
            turn = req.description(request.model)
            self._last_turns[req.number] = None if turn is None else self._last_workers.take(turn, req.hashes)
        last = self._last_workers.if_usable(self._last_turns.get(req.number), request.excluded)
        if last is None or req.is_background:
            return request
        return replace(request, last_worker=LastWorker(last.worker_id, last.worker_address, last.model))

    def _request(self, req: SimRequest, call: CallScheduler[str]) -> PlacementRequest:
        if (
            call.excluded
            or call.deadline_s
            or req.excluded
            or req.group
            or req.conversation
            or req.blocks
            or req.is_embedding
            or call.prompt_tokens
        ):
            hashes = _hashes_of(req)
            return PlacementRequest(
                "",
                call.model or req.group or req.model,
                req.priority,
                prompt_tokens=call.prompt_tokens,
                max_tokens=req.output_tokens if self._flow_config.has_deadline else 0,
                deadline_s=call.deadline_s,
                excluded=call.excluded | req.excluded,
                may_queue=call.may_wait,
                tenant=req.tenant,
                failed_models=call.failed_models,
                prefix=hashes.blocks,
                prefix_bytes=hashes.length,
                session=req.conversation,
                is_background=req.is_background,
                input_bytes=req.input_bytes,
            )
        key = (req.model, req.priority, call.may_wait, req.tenant)
        request = self._requests.get(key)
        if request is None:
            request = PlacementRequest("", req.model, req.priority, may_queue=call.may_wait, tenant=req.tenant)
            self._requests[key] = request
        return request

    # --- scheduler responses (`SchedulerClient`) ---

    def decided(self, req: SimRequest, decision: Decision) -> None:
        self._handle_event(req, Decided(decision), FAILED)

    def rejected(self, req: SimRequest, error: RoostError) -> None:
        self._handle_event(req, SchedulerRejected(error), REFUSED)

    def unreachable(self, req: SimRequest) -> None:
        self._handle_event(req, _UNREACHABLE, FAILED)
        if not self._is_probing:
            self._probe_later()

    def _probe_later(self) -> None:
        at = self._schedulers.next_probe()
        self._is_probing = at is not None
        if at is not None:
            self._event_queue.at(at, self._probe, None)

    def _probe(self, _: None) -> None:
        now = self._event_queue.now
        for target in self._schedulers.to_probe(now):
            (self._schedulers.record_success if self._endpoints[target].is_reachable else self._schedulers.record_failure)(target, now)
        self._probe_later()

    # --- at the worker ----------------------------------------------------------------------------

    def _arrive_at_worker(self, sent: tuple[SimRequest, SimWorker]) -> None:
        req, worker = sent
        if req.flow is None or req.flow.is_over:
            return
        if worker.number in self._partitioned_at:
            self._event_queue.at(self._event_queue.now + SILENCE_S, self._worker_timed_out, req)
            return
        if not worker.is_up:
            self._handle_event(req, _DIED, FAILED)
            return
        try:
            worker.arrive(req)
        except NoCapacity as error:
            self._handle_event(req, WorkerRejected(error, FailureKind.BUSY, error.retry_after_s), REFUSED)
        except RoostError as error:
            self._handle_event(req, WorkerRejected(error, failure_kind_of(error)), REFUSED)

    def _worker_timed_out(self, req: SimRequest) -> None:
        self._handle_event(req, WorkerLost("it accepted the call but did not respond"), FAILED)

    def _rejected_while_queued(self, req: SimRequest, error: RoostError) -> None:
        req.job, req.first_token_at = None, -1.0 if req.delivered_share == 0 else req.first_token_at
        self._handle_event(req, WorkerRejected(error, failure_kind_of(error)), REFUSED)

    def crashed(self, lost: Sequence[SimRequest]) -> None:
        """Fail over the requests that were on a crashed worker."""
        self._resume_elsewhere(lost, _DIED)

    def _migrated(self, reqs: Sequence[SimRequest]) -> None:
        """Resume requests on other workers, after their worker stopped them for migration."""
        self._resume_elsewhere(reqs, _HANDED_OVER)

    def _resume_elsewhere(self, reqs: Sequence[SimRequest], event: FlowEvent[Decision]) -> None:
        """Move requests to another worker. Those that received tokens resume after their last token, and the others restart."""
        for req in reqs:
            if req.delivered_share == 0:
                req.first_token_at = -1.0
            elif req.job is not None and req.flow is not None and not req.flow.token_count:
                self._record_wait(req, req.job)
                self._handle_event(req, _FIRST_TOKEN, FAILED)
            req.job = None
            self._handle_event(req, event, FAILED)

    # --- completion ---

    def served(self, req: SimRequest) -> None:
        """Record a request whose worker has sent its last token."""
        job, request_log, number = req.job, self._request_log, req.number
        if job is None or job.granted_at is None:
            raise AssertionError("a request that never ran was served")
        if self._partitioned_at and request_log.worker[number] in self._partitioned_at:
            self._held.append(req)
            return
        reply_s, is_resumed = self._delays.reply_s, req.delivered_share > 0
        request_log.ttft_s[number] = req.first_token_at - req.arrival_s + reply_s
        if not is_resumed:
            self._record_wait(req, job)
        self._handle_event(req, _COMPLETED, FAILED)
        if req.decision is not None:
            self._known_workers.record(req.model, req.decision, job.cache_result)
            if req.hashes.blocks and (turn := req.description(req.group or req.model)) is not None:
                self._last_workers.record(turn, req.decision)
        if self._flow_config.has_deadline and not is_resumed:
            self._run_times.record(req.model, self._event_queue.now - job.granted_at, req.output_tokens, req.output_tokens)
        self._close(req, _RESULTS[job.cache_result], reply_s)

    def _record_wait(self, req: SimRequest, job: Job) -> None:
        """Record how long a simulated request waited before it ran, including its time in the worker's queue and the model load time."""
        request_log, number = self._request_log, req.number
        if job.granted_at is None:
            raise AssertionError("a request that never ran has no token")
        request_log.wait_s[number] = job.granted_at - req.arrival_s
        queue_s = job.granted_at - job.accepted_at
        if job.cache_result is not CacheResult.HIT:
            load_s = min(queue_s, max(0.0, job.lease.residency.ready_at - job.accepted_at))
            request_log.load_s[number] = load_s
            queue_s -= load_s
        if queue_s:
            request_log.queue_s[number] = queue_s

    def _close(self, req: SimRequest, result: str, reply_s: float = 0.0) -> None:
        req.job = None
        self._last_turns.pop(req.number, None)
        attempts = 0 if req.flow is None else req.flow.attempt
        self._request_log.close(req.number, result, self._event_queue.now - req.arrival_s + reply_s, attempts)
        if self.ended is not None:
            self.ended(req)

    # --- network partitions ---

    def partition(self, numbers: Sequence[int]) -> None:
        """Simulate a network partition: block all client traffic to and from the workers with these indexes."""
        for number in numbers:
            self._partitioned_at[number] = self._event_queue.now

    def heal(self, numbers: Sequence[int]) -> None:
        """Reconnect these workers, and deliver the responses that they finished during the partition."""
        partitioned_at = {number: self._partitioned_at.pop(number) for number in numbers if number in self._partitioned_at}
        held, self._held = self._held, []
        for req in held:
            if req.flow is None or req.flow.is_over:  # the client timed out during the partition
                continue
            since = partitioned_at.get(self._request_log.worker[req.number])
            if since is not None and req.first_token_at >= since:
                req.first_token_at = self._event_queue.now
            self.served(req)
