"""Multiplex a client's scheduling requests over one stream per scheduler, at half the cost of unary calls.

The streams also carry a queue position update every second, and the addresses of the sidecars to fail over to.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import grpc

from roost.client.codec import decision_from_wire
from roost.client.errors import Failure
from roost.client.results import Decision, Progress
from roost.client.transport.channels import CannotConnect, ChannelCache, connect
from roost.client.transport.cluster_caller import ANOTHER_ANSWERS, failure_of, is_token_rejected, why_not_connected
from roost.client.transport.targets import Target
from roost.cluster.errors import RoostError
from roost.flow.config import REACH_TIMEOUT_S
from roost.flow.events import Decided, SchedulerRejected, Unreachable
from roost.flow.stream_events import Phase
from roost.service.errors import from_refusal
from roost.v1 import scheduler_pb2
from roost.v1.scheduler_pb2_grpc import SchedulerStub

MAX_IN_FLIGHT: Final = 900  # per stream; a scheduler stops reading at 1,000 queued requests

Word = Decided[Decision] | SchedulerRejected | Unreachable | Progress
StreamCall = grpc.aio.StreamStreamCall[scheduler_pb2.ScheduleStreamRequest, scheduler_pb2.ScheduleStreamResponse]


class PendingSchedule:
    """One scheduling request in flight, as an async iterator of its updates. Close it when done.

    A pause of this process can look like a silent scheduler. `grant_extension` returns True once, to allow for such a pause.
    """

    def __init__(self, stream: _Stream, number: int, request: scheduler_pb2.ScheduleRequest) -> None:
        self.request_id = request.request_id
        self._request = request
        self._stream = stream
        self._number = number
        self._words: deque[Word] = deque()
        self._news: asyncio.Future[None] | None = None
        self._is_forgiven = False
        self._heard_before = stream.heard

    def dry_run(self, target: Target, excluded: frozenset[str]) -> PendingSchedule:
        """Query `target` for where the same request would go without the `excluded` workers. Nothing is reserved or queued."""
        request = scheduler_pb2.ScheduleRequest()
        request.CopyFrom(self._request)
        request.dry_run, request.allow_queueing = True, False
        request.excluded_workers[:] = sorted(excluded)
        return self._stream.pool.ask(target, request)

    def forgive(self) -> bool:
        was_forgiven, self._is_forgiven = self._is_forgiven, True
        return not was_forgiven

    def was_silent(self) -> None:
        """Handle a timeout. If the whole stream was silent, retire its connection, which a firewall may have dropped while idle."""
        if self._stream.heard == self._heard_before:
            self._stream.doubt()

    def tell(self, word: Word) -> None:
        self._words.append(word)
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    async def __anext__(self) -> Word:
        """Wait for the next update. Cancelling the wait loses no update."""
        while not self._words:
            self._news = asyncio.get_running_loop().create_future()
            await self._news
        return self._words.popleft()

    async def aclose(self) -> None:
        self._stream.leave(self._number)


class _Stream:
    """One stream to a scheduler, with its in-flight requests by number and its unsent messages."""

    def __init__(self, pool: ScheduleStreams, target: Target, channels: ChannelCache, learn: Callable[[Sequence[str]], None]) -> None:
        self.pool = pool
        self._target = target
        self._channels = channels
        self._learn = learn
        self._numbers = itertools.count(1)
        self._questions: dict[int, PendingSchedule] = {}
        self._unsent: deque[scheduler_pb2.ScheduleStreamRequest] = deque()
        self._has_unsent = asyncio.Event()
        self._is_doubted = False
        self.heard = 0  # responses received so far
        self.life = asyncio.create_task(self._live(), name=f"schedule stream to {target}")

    @property
    def has_room(self) -> bool:
        return not (self._is_doubted or self.life.done()) and len(self._questions) < MAX_IN_FLIGHT and len(self._unsent) < MAX_IN_FLIGHT

    def ask(self, request: scheduler_pb2.ScheduleRequest) -> PendingSchedule:
        number = next(self._numbers)
        question = self._questions[number] = PendingSchedule(self, number, request)
        self._send(scheduler_pb2.ScheduleStreamRequest(request=request, number=number))
        return question

    def leave(self, number: int) -> None:
        """Withdraw a request, unless its final response has already arrived."""
        if self._questions.pop(number, None) is not None and not self.life.done():
            self._send(scheduler_pb2.ScheduleStreamRequest(number=number, withdrawn=True))
        if self._is_doubted and not self._questions:
            self.life.cancel()

    def doubt(self) -> None:
        """Accept no more requests, and end the stream once the current ones are done."""
        if not self._is_doubted:
            self._is_doubted = True
            self._channels.forget(str(self._target))

    def _send(self, message: scheduler_pb2.ScheduleStreamRequest) -> None:
        self._unsent.append(message)
        self._has_unsent.set()

    async def _live(self) -> None:
        """Run the stream until it fails, then pass the cause to all waiting requests."""
        last: Word = Unreachable(Failure(str(self._target), "it ended the stream"))
        try:
            async with self._channels.lease(str(self._target)) as channel:
                try:
                    await connect(channel, REACH_TIMEOUT_S)
                    await self._converse(SchedulerStub(channel).ScheduleStream())
                except (CannotConnect, grpc.aio.AioRpcError):
                    self._channels.forget(str(self._target))
                    raise
        except CannotConnect as error:
            last = Unreachable(Failure(str(self._target), await why_not_connected(self._target, error)))
        except grpc.aio.AioRpcError as error:
            try:
                last = Unreachable(failure_of(self._target, error))
            except RoostError as refusal:
                may_be_rotated = self.heard > 0 and is_token_rejected(error)
                last = Unreachable(Failure(str(self._target), str(refusal))) if may_be_rotated else SchedulerRejected(refusal)
        finally:
            questions, self._questions = self._questions, {}
            for question in questions.values():
                question.tell(last)

    async def _converse(self, call: StreamCall) -> None:
        writing = asyncio.create_task(self._keep_writing(call), name=f"schedule stream writer to {self._target}")
        try:
            while isinstance(answer := await call.read(), scheduler_pb2.ScheduleStreamResponse):
                self._hear(answer)
        finally:
            writing.cancel()
            call.cancel()

    async def _keep_writing(self, call: StreamCall) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the reader reports the cause
            while True:
                while self._unsent:
                    await call.write(self._unsent.popleft())
                self._has_unsent.clear()
                await self._has_unsent.wait()

    def _hear(self, answer: scheduler_pb2.ScheduleStreamResponse) -> None:
        self.heard += 1
        kind = answer.WhichOneof("result")
        if kind == "sidecars":
            self._learn(answer.sidecars.addresses)
            return
        number = answer.number or self._number_of(answer.request_id)
        if kind == "waiting":
            question = self._questions.get(number)
            word: Word = Progress(Phase.QUEUED, answer.waiting.ahead, 0.0, answer.waiting.eta_s)
        else:
            question = self._questions.pop(number, None)
            word = self._refused(answer.refusal) if kind == "refusal" else Decided(decision_from_wire(answer.response))
        if question is not None:
            question.tell(word)

    def _refused(self, wire: scheduler_pb2.Refusal) -> SchedulerRejected | Unreachable:
        """Decode a rejection. A scheduler that is stopping or not the leader counts as unreachable, so that another is tried."""
        refusal = from_refusal(wire)
        return Unreachable(Failure(str(self._target), str(refusal))) if isinstance(refusal, ANOTHER_ANSWERS) else SchedulerRejected(refusal)

    def _number_of(self, request_id: str) -> int:
        """Find a request's number by its id, because older schedulers do not echo the number."""
        return next((number for number, question in self._questions.items() if question.request_id == request_id), 0)


class ScheduleStreams:
    """The open scheduling streams, by scheduler. `on_sidecars` receives the sidecar addresses that schedulers advertise."""

    def __init__(self, channels: ChannelCache, learn: Callable[[Sequence[str]], None]) -> None:
        self._channels = channels
        self._learn = learn
        self._streams: dict[Target, list[_Stream]] = {}

    def ask(self, target: Target, request: scheduler_pb2.ScheduleRequest) -> PendingSchedule:
        """Send a scheduling request immediately. The caller must close the result."""
        streams = self._streams.setdefault(target, [])
        stream = next((stream for stream in streams if stream.has_room), None)
        if stream is None:
            streams[:] = [stream for stream in streams if not stream.life.done()]
            stream = _Stream(self, target, self._channels, self._learn)
            streams.append(stream)
        return stream.ask(request)

    async def close(self) -> None:
        """End all streams, and notify the requests that are still waiting."""
        lives = [stream.life for streams in self._streams.values() for stream in streams]
        for life in lives:
            life.cancel()
        if lives:
            await asyncio.wait(lives)

    def __repr__(self) -> str:
        return f"<ScheduleStreams to {len(self._streams)} schedulers>"
