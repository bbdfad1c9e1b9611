"""Multiplex a client's scheduling requests over one stream per scheduler, at half the cost of unary calls.

Each stream also carries the queue positions of waiting requests, once a second, and the addresses of fallback schedulers.
"""

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import grpc

from roost.client.codec import decision_from_wire
from roost.client.errors import Failure
from roost.client.results import Decision
from roost.client.transport.channels import CannotConnect, ChannelCache, connect
from roost.client.transport.cluster_caller import TRY_NEXT_ERRORS, diagnose_connection, failure_of, is_token_rejected
from roost.cluster.errors import RoostError
from roost.flow.config import REACH_TIMEOUT_S
from roost.flow.events import Decided, SchedulerRejected, Unreachable
from roost.flow.schedulers import Target
from roost.flow.stream_events import Phase, Progress
from roost.infra.errors import from_refusal
from roost.infra.peer_network import is_on_peer_network
from roost.v1 import scheduler_pb2
from roost.v1.scheduler_pb2_grpc import SchedulerStub

MAX_IN_FLIGHT: Final = 900  # per stream; a scheduler stops reading at 1,000 queued requests

ScheduleUpdate = Decided[Decision] | SchedulerRejected | Unreachable | Progress
StreamCall = grpc.aio.StreamStreamCall[scheduler_pb2.ScheduleStreamRequest, scheduler_pb2.ScheduleStreamResponse]


class PendingSchedule:
    """An in-flight request for a scheduler to choose a worker. Iterate for queue updates and the result, then call `aclose`."""

    def __init__(self, stream: _Stream, number: int, request: scheduler_pb2.ScheduleRequest) -> None:
        self._request = request
        self._stream = stream
        self._number = number
        self._updates: deque[ScheduleUpdate] = deque()
        self._wakeup: asyncio.Future[None] | None = None
        self._was_extended = False
        self._received_before = stream.received

    def dry_run(self, target: Target, excluded: frozenset[str]) -> PendingSchedule:
        """Ask scheduler `target` where this request would go without the `excluded` workers. Nothing is reserved or queued."""
        request = scheduler_pb2.ScheduleRequest()
        request.CopyFrom(self._request)
        request.dry_run, request.allow_queueing = True, False
        request.excluded_workers[:] = sorted(excluded)
        return self._stream.pool.submit(target, request)

    def grant_extension(self) -> bool:
        """Allow this request one extension of its timeout: return True on the first call, and False afterwards.

        Used when the client's own event loop was blocked, so that the scheduler's reply may have arrived but not been read yet.
        """
        was_extended, self._was_extended = self._was_extended, True
        return not was_extended

    def handle_timeout(self) -> None:
        """After a request times out, stop using its gRPC stream if the stream seems dead.

        The stream seems dead if the scheduler has sent no message on it, for any request, while this request waited.
        """
        if self._stream.received == self._received_before:
            self._stream.retire()

    def deliver(self, update: ScheduleUpdate) -> None:
        self._updates.append(update)
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    async def __anext__(self) -> ScheduleUpdate:
        """Wait for the next update. Cancelling the wait loses no update."""
        while not self._updates:
            self._wakeup = asyncio.get_running_loop().create_future()
            await self._wakeup
        return self._updates.popleft()

    async def aclose(self) -> None:
        self._stream.withdraw(self._number)


class _Stream:
    """One gRPC stream to a scheduler, shared by many requests. Holds the in-flight requests by sequence number, and unsent messages."""

    def __init__(self, pool: ScheduleStreams, target: Target, channels: ChannelCache, on_sidecars: Callable[[Sequence[str]], None]) -> None:
        self.pool = pool
        self._target = target
        self._channels = channels
        self._on_sidecars = on_sidecars
        self._numbers = itertools.count(1)
        self._pending: dict[int, PendingSchedule] = {}
        self._unsent: deque[scheduler_pb2.ScheduleStreamRequest] = deque()
        self._has_unsent = asyncio.Event()
        self._is_retired = False
        self.received = 0  # responses received so far
        self.task = asyncio.create_task(self._run(), name=f"schedule stream to {target}")

    @property
    def has_capacity(self) -> bool:
        return not (self._is_retired or self.task.done()) and len(self._pending) < MAX_IN_FLIGHT and len(self._unsent) < MAX_IN_FLIGHT

    def submit(self, request: scheduler_pb2.ScheduleRequest) -> PendingSchedule:
        number = next(self._numbers)
        pending = self._pending[number] = PendingSchedule(self, number, request)
        self._send(scheduler_pb2.ScheduleStreamRequest(request=request, number=number, waits_long=request.background))
        return pending

    def withdraw(self, number: int) -> None:
        """Cancel scheduling request `number` at the scheduler, unless its final response has already arrived."""
        if self._pending.pop(number, None) is not None and not self.task.done():
            self._send(scheduler_pb2.ScheduleStreamRequest(number=number, withdrawn=True))
        if self._is_retired and not self._pending:
            self.task.cancel()

    def retire(self) -> None:
        """Accept no more requests, and end the stream once the current ones are done."""
        if not self._is_retired:
            self._is_retired = True
            self._channels.forget(str(self._target))

    def _send(self, message: scheduler_pb2.ScheduleStreamRequest) -> None:
        self._unsent.append(message)
        self._has_unsent.set()

    async def _run(self) -> None:
        """Run the stream until it fails, then pass the cause to all waiting requests."""
        last: ScheduleUpdate = Unreachable(Failure(str(self._target), "it ended the stream"))
        token = self._channels.token_version()
        try:
            async with self._channels.lease(str(self._target)) as channel:
                try:
                    await connect(channel, REACH_TIMEOUT_S)
                    await self._read_responses(SchedulerStub(channel).ScheduleStream())
                except CannotConnect, grpc.aio.AioRpcError:
                    self._channels.forget(str(self._target))
                    raise
        except CannotConnect as error:
            last = Unreachable(Failure(str(self._target), await diagnose_connection(self._target, error, self._channels.tls)))
        except grpc.aio.AioRpcError as error:
            try:
                last = Unreachable(failure_of(self._target, error))
            except RoostError as rejection:
                may_be_rotated = is_token_rejected(error) and (self.received > 0 or token != self._channels.token_version())
                last = Unreachable(Failure(str(self._target), str(rejection))) if may_be_rotated else SchedulerRejected(rejection)
        finally:
            unfinished, self._pending = self._pending, {}
            for pending in unfinished.values():
                pending.deliver(last)

    async def _read_responses(self, call: StreamCall) -> None:
        writing = asyncio.create_task(self._write_requests(call), name=f"schedule stream writer to {self._target}")
        try:
            while isinstance(response := await call.read(), scheduler_pb2.ScheduleStreamResponse):
                self._handle_response(response)
        finally:
            writing.cancel()
            call.cancel()

    async def _write_requests(self, call: StreamCall) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the reader reports the cause
            while True:
                while self._unsent:
                    await call.write(self._unsent.popleft())
                self._has_unsent.clear()
                await self._has_unsent.wait()

    def _handle_response(self, response: scheduler_pb2.ScheduleStreamResponse) -> None:
        self.received += 1
        kind = response.WhichOneof("result")
        if kind == "sidecars":
            peer_addresses = response.sidecars.peer_addresses if is_on_peer_network() else ()
            self._on_sidecars(peer_addresses or response.sidecars.addresses)
            return
        number = response.number
        if kind == "waiting":
            pending = self._pending.get(number)
            update: ScheduleUpdate = Progress(Phase.QUEUED, response.waiting.ahead, 0.0, response.waiting.eta_s)
        else:
            pending = self._pending.pop(number, None)
            update = self._decode_rejection(response.refusal) if kind == "refusal" else Decided(decision_from_wire(response.response))
        if pending is not None:
            pending.deliver(update)

    def _decode_rejection(self, wire: scheduler_pb2.Refusal) -> SchedulerRejected | Unreachable:
        """Decode the error with which a scheduler rejected a request.

        A scheduler that is shutting down or is not the leader is reported as unreachable, so that the client tries another scheduler.
        """
        rejection = from_refusal(wire)
        return (
            Unreachable(Failure(str(self._target), str(rejection)))
            if isinstance(rejection, TRY_NEXT_ERRORS)
            else SchedulerRejected(rejection)
        )


class ScheduleStreams:
    """A pool of gRPC streams to schedulers. `on_sidecars` is called with the fallback scheduler addresses that a server advertises."""

    def __init__(self, channels: ChannelCache, on_sidecars: Callable[[Sequence[str]], None]) -> None:
        self._channels = channels
        self._on_sidecars = on_sidecars
        self._streams: dict[Target, list[_Stream]] = {}

    def submit(self, target: Target, request: scheduler_pb2.ScheduleRequest) -> PendingSchedule:
        """Ask the scheduler `target` to choose a worker for `request`. Return an iterator of its updates, which the caller must close."""
        streams = self._streams.setdefault(target, [])
        stream = next((stream for stream in streams if stream.has_capacity), None)
        if stream is None:
            streams[:] = [stream for stream in streams if not stream.task.done()]
            stream = _Stream(self, target, self._channels, self._on_sidecars)
            streams.append(stream)
        return stream.submit(request)

    async def close(self) -> None:
        """End all streams, and notify the requests that are still waiting."""
        tasks = [stream.task for streams in self._streams.values() for stream in streams]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
