"""Run one generation request with asyncio: make the scheduler and worker RPCs that its retry state machine (`roost.flow`) asks for."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol, cast

import grpc

from roost.client.codec import (
    accepted_from_wire,
    completed_from_wire,
    progress_from_wire,
    resume_state_to_wire,
    started_from_wire,
    token_from_wire,
)
from roost.client.failover_check import FailoverCheck
from roost.client.forwarding import Forward, chunk_from_wire
from roost.client.results import Accepted, Completed, Decision, Event, Plane, Progress, Scheduled, Token
from roost.client.transport.channels import CannotConnect
from roost.client.transport.cluster_caller import (
    describe_transport_error,
    has_details,
    is_token_rejected,
    is_transport_failure,
)
from roost.client.transport.deadline_timer import DeadlineTimer
from roost.client.transport.revoked_workers import RevokedWorkers
from roost.client.transport.schedule_stream import PendingSchedule
from roost.client.transport.targets import Target
from roost.client.transport.worker_channels import WorkerChannels
from roost.cluster.errors import RoostError
from roost.cluster.mobility import Mobility
from roost.flow.effects import CallScheduler, CallWorker, Continue, Effect, Emit, Fail, Pause
from roost.flow.errors import is_deadline_miss
from roost.flow.events import FlowEvent, WorkerLost, WorkerRejected
from roost.flow.flow import Flow
from roost.flow.stream_events import Started
from roost.flow.worker_failures import FailureKind, failure_kind_of
from roost.placement.decision import Action
from roost.relay.messages import HttpChunk
from roost.service.auth.revocations import PeerCertificate
from roost.service.errors import RemoteError, from_rpc_error, retry_after_s
from roost.service.rpc.channels import HEARTBEATS_KEY
from roost.v1 import worker_pb2
lazy from roost.service.rpc.h2.client.connection import ClientConnection  # the library alone is installed without ngh2

GRACE_S = 0.5  # added to the gRPC deadline, so that the flow's own timer fires first
LAG_S: Final = 0.1  # a timer this late means that this process was paused, not that the peer was silent
END_TIMEOUT_S = 1.0  # how long a worker gets to end the call after its completion message

_GENERATE: Final = "/roost.v1.Worker/Generate"
_FORWARD: Final = "/roost.v1.Worker/Forward"
_WITH_HEARTBEATS: Final = ((HEARTBEATS_KEY, "1"),)
_MOBILITIES: Final = {each.value: each for each in Mobility}

GenerateCall = grpc.aio.UnaryStreamCall[worker_pb2.GenerateRequest, worker_pb2.GenerateResponse]
StartSchedule = Callable[[CallScheduler[Target]], PendingSchedule]
_ClientEvent = FlowEvent[Decision]
_ClientEffect = Effect[Target, Decision]


class _ActiveCall(Protocol):
    """An RPC in progress to a scheduler or worker. It yields the events that drive the request's retry and failover logic."""

    def __anext__(self) -> Awaitable[_ClientEvent]: ...

    async def aclose(self) -> None: ...


_FAILURE_KINDS = {grpc.StatusCode.RESOURCE_EXHAUSTED: FailureKind.BUSY, grpc.StatusCode.UNAVAILABLE: FailureKind.REFUSED}


def event_from_error(error: grpc.aio.AioRpcError) -> WorkerLost | WorkerRejected:
    """Convert a worker's gRPC error into an event for the retry logic: the worker was lost, or it rejected the request."""
    if is_transport_failure(error):
        return WorkerLost(describe_transport_error(error))
    typed = from_rpc_error(error)
    failure_kind = failure_kind_of(typed)
    if failure_kind is None and isinstance(typed, RemoteError):  # an unknown reason, or none
        is_too_large = not has_details(error) and "larger than max" in (error.details() or "")
        failure_kind = None if is_too_large else _FAILURE_KINDS.get(error.code())
    return WorkerRejected(typed, failure_kind, retry_after_s(typed))


class WorkerCall:
    """One Generate or Forward RPC to a worker, exposed as a stream of events for the request's retry and failover logic."""

    def __init__(
        self,
        flow: Flow[Target, Decision],
        channels: WorkerChannels,
        call: CallWorker[Decision],
        request: worker_pb2.GenerateRequest | worker_pb2.ForwardRequest,
    ) -> None:
        self._flow = flow
        self._channels = channels
        self._call = call
        self._address = call.decision.worker_address
        self._request = request
        self._connection: ClientConnection | None = None  # if the worker has dialled out
        self._certificate: PeerCertificate | None = None  # which only such a connection shows
        self._why_left = ""

    async def events(self) -> AsyncGenerator[_ClientEvent]:  # noqa: C901, PLR0912 - one generator, since another would cost every token
        """Call the worker and yield its response events. The last says whether the worker finished, rejected the request, or was lost."""
        if not self._address:
            yield WorkerLost("it has no advertised address")
            return
        channels, worker_id = self._channels, self._call.decision.worker_id
        call: GenerateCall | None = None
        response: object = None
        token = channels.direct.token_version()
        try:
            async with channels.lease(worker_id, self._address) as channel:
                revoked = channels.revoked
                if revoked is not None and not await self._may_call(channel, revoked):
                    yield WorkerLost(self._why_left)
                    return
                watch = None
                try:
                    call = self._start(channel)
                    watch = None if revoked is None else asyncio.create_task(self._cancel_when_revoked(call, revoked))
                    while isinstance(response := await call.read(), worker_pb2.GenerateResponse):
                        if response.mobility:
                            self._flow.mobility = _MOBILITIES.get(response.mobility, Mobility.NONE)
                        step = _decode_event(response)
                        if type(step) is Completed:
                            if not call.done():
                                await _wait_for_end(call)
                            yield step
                            return
                        if step is not None:
                            yield step
                    yield WorkerLost("it ended the call without a completion")
                except grpc.aio.AioRpcError as error:
                    if self._why_left:
                        yield WorkerLost(self._why_left)
                        return
                    self._doubt_connection(error)
                    may_be_rotated = is_token_rejected(error) and (response is not None or token != channels.direct.token_version())
                    yield WorkerLost("the token that opened the call was revoked") if may_be_rotated else event_from_error(error)
                except asyncio.CancelledError:
                    if not (self._why_left and (task := asyncio.current_task()) and not task.cancelling()):
                        raise
                    yield WorkerLost(self._why_left)
                finally:
                    if watch is not None:
                        watch.cancel()
                    if call is not None:
                        call.cancel()
        except CannotConnect as error:
            yield WorkerLost(str(error))

    async def _may_call(self, channel: grpc.aio.Channel, revoked: RevokedWorkers) -> bool:
        self._connection = getattr(channel, "connection", None)
        self._certificate = None if self._connection is None else self._connection.certificate
        decision = self._call.decision
        # A coordinator routes to no removed worker, but an old connection may still lead to one.
        if decision.plane is not Plane.CENTRAL or self._connection is not None:
            await revoked.wait_for_answer(decision.worker_id)
        if why := await revoked.check(decision.worker_id, self._address, self._certificate):
            self._leave(why)
        return not why

    async def _cancel_when_revoked(self, call: GenerateCall, revoked: RevokedWorkers) -> None:
        if why := await revoked.watch(self._call.decision.worker_id, self._address, self._certificate, call.done):
            self._leave(why)
            call.cancel()  # grpcio then raises CancelledError in the reader

    def _leave(self, why: str) -> None:
        """Give up the connection to a revoked worker, so that a machine that has joined under its name gets a new one."""
        self._why_left = why
        self._channels.direct.forget(self._address)
        if self._connection is not None:
            self._connection.drop()

    def _doubt_connection(self, error: grpc.aio.AioRpcError) -> None:
        if is_transport_failure(error) and error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED:
            self._channels.doubt(self._call.decision.worker_id, self._address)

    def _start(self, channel: grpc.aio.Channel) -> GenerateCall:
        """Start the RPC directly on the channel. Creating a gRPC stub would be slower: it builds a callable for every service method."""
        request = self._request
        method = _FORWARD if isinstance(request, worker_pb2.ForwardRequest) else _GENERATE
        start = channel.unary_stream(method, type(request).SerializeToString, worker_pb2.GenerateResponse.FromString)
        return cast("GenerateCall", start(request, timeout=self._call.timeout_s + GRACE_S, metadata=_WITH_HEARTBEATS))


def _decode_event(response: worker_pb2.GenerateResponse) -> Accepted | Started | Progress | Token | HttpChunk | Completed | None:  # noqa: PLR0911
    match response.WhichOneof("event"):
        case "http":
            return chunk_from_wire(response.http)
        case "token":
            return token_from_wire(response.token)
        case "accepted":
            return accepted_from_wire(response.accepted)
        case "started":
            return started_from_wire(response.started)
        case "progress":
            return progress_from_wire(response.progress)
        case "completion":
            return completed_from_wire(response.completion)
    return None  # an event type from a newer worker


async def _wait_for_end(call: GenerateCall) -> None:
    """Wait for the worker to close the RPC. If the client closed it first, the worker would count a finished request as cancelled."""
    with suppress(TimeoutError, grpc.aio.AioRpcError):
        async with asyncio.timeout(END_TIMEOUT_S):
            await call.code()


class GenerationRun:
    """Runs one generation, including retries and failover. At most one scheduler or worker call is open at a time."""

    def __init__(
        self,
        flow: Flow[Target, Decision],
        start_schedule: StartSchedule,
        channels: WorkerChannels,
        on_pause: Callable[[Pause], None],
        forward: Forward | None = None,
    ) -> None:
        self._forward = forward
        self._is_seed_chosen = False  # by a worker, and not by the caller
        self._flow = flow
        self._start_schedule = start_schedule
        self._channels = channels
        self._on_pause = on_pause
        self._active_call: _ActiveCall | None = None
        self.decision: Decision | None = None  # the latest
        self._failover = FailoverCheck(flow, channels)
        self._timer = DeadlineTimer(self._failover.start)

    async def events(  # noqa: C901, PLR0912  # hot path: kept in one generator
        self, request: worker_pb2.GenerateRequest, on_completed: Callable[[Completed], None], on_deadline_miss: Callable[[], None]
    ) -> AsyncGenerator[Event | HttpChunk]:
        """Run the request, and yield a Scheduled event each time a worker is chosen, followed by that worker's events.

        Calls `on_completed` with the final event, or `on_deadline_miss` if time runs out. Raises like `RoostClient.generate`.
        """
        flow, failover, clock = self._flow, self._failover, asyncio.get_running_loop().time
        effect = flow.begin()
        try:
            while True:
                if type(effect) is Emit:
                    step = effect.step
                    if type(step) is Completed:
                        on_completed(step)
                        if effect.held is not None:
                            yield effect.held
                        yield step
                        return
                    yield step
                    flow.reset_silence(clock())
                elif not isinstance(effect, Continue):
                    await self._close_active_call()
                    if isinstance(effect, CallWorker):
                        yield Scheduled(effect.decision, effect.attempt, effect.previous)
                        flow.reset_silence(clock())
                    self._active_call = self._start_call(effect, request)
                at = flow.next_timer()
                if self._active_call is None:
                    await asyncio.sleep(max(0.0, at - clock()))
                    effect = flow.handle_timer(clock())
                    continue
                try:  # inlined, to save a coroutine call per token
                    with self._timer.until(at):
                        event = await self._active_call.__anext__()
                except TimeoutError:
                    effect = self._on_timeout(at, clock())
                else:
                    effect = flow.handle_event(event, clock())
                if failover.task is not None:
                    await failover.stop()
        except RoostError as error:
            if is_deadline_miss(error):
                on_deadline_miss()
            raise
        finally:
            self._timer.close()
            await failover.stop()
            await self._close_active_call()

    async def _close_active_call(self) -> None:
        if self._active_call is not None:
            await self._active_call.aclose()
            self._active_call = None

    def _start_call(self, effect: _ClientEffect, request: worker_pb2.GenerateRequest) -> _ActiveCall | None:
        """Execute the next step of a request: call a scheduler, call a worker, announce a retry delay, or raise an error.

        `effect` is the step, as chosen by the retry state machine. Return the RPC if one was started.
        """
        match effect:
            case CallScheduler():
                pending = self._failover.pending = self._start_schedule(effect)
                return pending
            case CallWorker(decision):
                self.decision = decision
                self._is_seed_chosen |= effect.seed is not None and not request.HasField("seed")
                _write_attempt(request, effect, is_seed_chosen=self._is_seed_chosen)
                wire = request if self._forward is None else self._forward.to_wire(request)
                return WorkerCall(self._flow, self._channels, effect, wire).events()
            case Fail(error):
                raise error
            case Pause():
                self._on_pause(effect)
        return None

    def _on_timeout(self, until: float, now: float) -> _ClientEffect:
        """Handle a timeout of the RPC to a scheduler or worker, and return the request's next step, such as retrying or failing."""
        if isinstance(self._active_call, PendingSchedule):
            if now - until > LAG_S and now < self._flow.deadline and self._active_call.grant_extension():
                self._flow.reset_silence(now)
                return Continue()
            self._active_call.handle_timeout()
        return self._flow.handle_timer(now)


def _write_attempt(request: worker_pb2.GenerateRequest, call: CallWorker[Decision], *, is_seed_chosen: bool) -> None:
    """Update `request` for this attempt: add the scheduler's routing decision and any earlier output that the worker must continue."""
    decision = call.decision
    request.request_id, request.decision_id = decision.request_id, decision.decision_id
    if decision.model:
        request.model = decision.model
    request.waited_s, request.waited_for_load = call.waited_s, decision.waited_for_load
    request.spare_copies[:] = decision.spare_copies
    request.cache_peer = decision.cache_peer
    request.replica = decision.replica
    request.starts_replica = decision.replica > 0 and decision.action is not Action.SERVE
    request.attempt, request.time_left_s = call.attempt, call.time_left_s
    if call.seed is not None:
        request.seed = call.seed
    if call.resume_state is not None:
        request.generated.CopyFrom(resume_state_to_wire(call.resume_state))
        request.generated.seed_was_chosen = is_seed_chosen
