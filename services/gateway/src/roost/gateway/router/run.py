"""Run one request with asyncio: make the scheduler and worker RPCs that its retry state machine (`roost.flow`) asks for."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol, cast

import grpc

from roost.client.results import Decision, Plane
from roost.client.transport.channels import CannotConnect
from roost.client.transport.cluster_caller import (
    describe_transport_error,
    has_details,
    is_token_rejected,
    is_transport_failure,
)
from roost.client.transport.revoked_workers import RevokedWorkers
from roost.client.transport.worker_channels import WorkerChannels
from roost.cluster.errors import ModelLoadFailed, NotServedHere, RoostError
from roost.flow.effects import CallScheduler, CallWorker, Continue, Effect, Emit, Fail, Pause
from roost.flow.errors import is_deadline_miss
from roost.flow.events import FlowEvent, WorkerLost, WorkerRejected
from roost.flow.flow import Flow
from roost.flow.schedulers import Target
from roost.flow.stream_events import Completed
from roost.flow.worker_failures import FailureKind, failure_kind_of
from roost.gateway.router.failover_check import DeadlineTimer, FailoverCheck
from roost.gateway.router.messages import Event, Forward, Scheduled, attempt_to_wire, event_from_wire
from roost.gateway.router.schedule_stream import PendingSchedule
from roost.infra.auth.revocations import PeerCertificate
from roost.infra.errors import RemoteError, from_rpc_error, retry_after_s
from roost.infra.rpc.channels import HEARTBEATS_KEY
from roost.relay.routes import HttpChunk
from roost.relay.stream_rules import Mobility
from roost.v1 import worker_pb2
lazy from roost.infra.rpc.h2.client.connection import ClientConnection  # the library alone is installed without ngh2

GRACE_S = 0.5  # added to the gRPC deadline, so that the flow's own timer fires first
LAG_S: Final = 0.1  # a timer this late means that this process was paused, not that the peer was silent
END_TIMEOUT_S = 1.0  # how long a worker gets to end the call after its completion message

_FORWARD: Final = "/roost.v1.Worker/Forward"
_WITH_HEARTBEATS: Final = ((HEARTBEATS_KEY, "1"),)
_MOBILITIES: Final = {each.value: each for each in Mobility}

ForwardCall = grpc.aio.UnaryStreamCall[worker_pb2.ForwardRequest, worker_pb2.ForwardResponse]
StartSchedule = Callable[[CallScheduler[Target]], PendingSchedule]
_ClientEvent = FlowEvent[Decision]
_ClientEffect = Effect[Target, Decision]


class _ActiveCall(Protocol):
    """An RPC in progress to a scheduler or worker. It yields the events that drive the request's retry and failover logic."""

    def __anext__(self) -> Awaitable[_ClientEvent]: ...

    async def aclose(self) -> None: ...


_FAILURE_KINDS = {grpc.StatusCode.RESOURCE_EXHAUSTED: FailureKind.BUSY, grpc.StatusCode.UNAVAILABLE: FailureKind.REFUSED}


def event_from_error(error: grpc.aio.AioRpcError, model: str) -> WorkerLost | WorkerRejected:
    """Convert a worker's gRPC error into an event for the retry logic: the worker was lost, or it rejected the request."""
    if is_transport_failure(error):
        return WorkerLost(describe_transport_error(error))
    typed = from_rpc_error(error)
    if isinstance(typed, NotServedHere) and typed.fix == "call Generate":  # a worker of 0.6.0, with an engine that has no HTTP server
        why = "its worker runs Roost 0.6.0, which serves it only to gateways of that release; upgrade a worker that has the model"
        return WorkerRejected(ModelLoadFailed(model, why), FailureKind.OUTDATED)
    failure_kind = failure_kind_of(typed)
    if failure_kind is None and isinstance(typed, RemoteError):  # an unknown reason, or none
        is_too_large = not has_details(error) and "larger than max" in (error.details() or "")
        failure_kind = None if is_too_large else _FAILURE_KINDS.get(error.code())
    return WorkerRejected(typed, failure_kind, retry_after_s(typed))


class WorkerCall:
    """One Forward RPC to a worker, exposed as a stream of events for the request's retry and failover logic."""

    def __init__(
        self,
        flow: Flow[Target, Decision],
        channels: WorkerChannels,
        call: CallWorker[Decision],
        request: worker_pb2.ForwardRequest,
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
        model = self._request.envelope.model
        call: ForwardCall | None = None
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
                    while isinstance(response := await call.read(), worker_pb2.ForwardResponse):
                        if response.mobility:
                            self._flow.mobility = _MOBILITIES.get(response.mobility, Mobility.NONE)
                        step = event_from_wire(response)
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
                    yield WorkerLost("the token that opened the call was revoked") if may_be_rotated else event_from_error(error, model)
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

    async def _cancel_when_revoked(self, call: ForwardCall, revoked: RevokedWorkers) -> None:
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

    def _start(self, channel: grpc.aio.Channel) -> ForwardCall:
        """Start the RPC directly on the channel. Creating a gRPC stub would be slower: it builds a callable for every service method."""
        start = channel.unary_stream(_FORWARD, worker_pb2.ForwardRequest.SerializeToString, worker_pb2.ForwardResponse.FromString)
        return cast("ForwardCall", start(self._request, timeout=self._call.timeout_s + GRACE_S, metadata=_WITH_HEARTBEATS))


async def _wait_for_end(call: ForwardCall) -> None:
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
        forward: Forward,
    ) -> None:
        self._forward = forward
        self._flow = flow
        self._start_schedule = start_schedule
        self._channels = channels
        self._on_pause = on_pause
        self._active_call: _ActiveCall | None = None
        self._failover = FailoverCheck(flow, channels)
        self._timer = DeadlineTimer(self._failover.start)

    async def events(  # noqa: C901, PLR0912  # hot path: kept in one generator
        self, envelope: worker_pb2.RequestEnvelope, on_completed: Callable[[Completed], None], on_deadline_miss: Callable[[], None]
    ) -> AsyncGenerator[Event | HttpChunk]:
        """Run the request, and yield a Scheduled event each time a worker is chosen, followed by that worker's events.

        Calls `on_completed` with the final event, or `on_deadline_miss` if time runs out. Raises like `Router.forward`.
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
                    self._active_call = self._start_call(effect, envelope)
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

    def _start_call(self, effect: _ClientEffect, envelope: worker_pb2.RequestEnvelope) -> _ActiveCall | None:
        """Execute the next step of a request: call a scheduler, call a worker, announce a retry delay, or raise an error.

        `effect` is the step, as chosen by the retry state machine. Return the RPC if one was started.
        """
        match effect:
            case CallScheduler():
                pending = self._failover.pending = self._start_schedule(effect)
                return pending
            case CallWorker():
                wire = attempt_to_wire(self._forward, envelope, effect, asyncio.get_running_loop().time())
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
