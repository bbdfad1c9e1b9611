"""Asks deciders for workers on one stream each, shared by all generations of a client: half the cost of a call for each question.

The streams carry what a call cannot: that a request waits, every second, and where else one may ask.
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

MAX_IN_FLIGHT: Final = 900  # of one stream: a decider reads no more than 1,000 questions that wait

Word = Decided[Decision] | SchedulerRejected | Unreachable | Progress
StreamCall = grpc.aio.StreamStreamCall[scheduler_pb2.ScheduleStreamRequest, scheduler_pb2.ScheduleStreamResponse]


class PendingSchedule:
    """One question under way. State: what was said to it and not heard yet. Close it when nothing more is wanted.

    A pause of this process may look like silence of the other; `forgive` is true once, for a question that such a pause fell upon.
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
        """Ask `target` where the same request would go without the `excluded` workers. Nothing is reserved or queued."""
        request = scheduler_pb2.ScheduleRequest()
        request.CopyFrom(self._request)
        request.dry_run, request.allow_queueing = True, False
        request.excluded_workers[:] = sorted(excluded)
        return self._stream.pool.ask(target, request)

    def forgive(self) -> bool:
        was_forgiven, self._is_forgiven = self._is_forgiven, True
        return not was_forgiven

    def was_silent(self) -> None:
        """Nothing was said in time. If nothing was to anybody, the connection may be what is dead, as after hours without a call behind
        firewalls that forget: whoever asks next has a new one.
        """
        if self._stream.heard == self._heard_before:
            self._stream.doubt()

    def tell(self, word: Word) -> None:
        self._words.append(word)
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    async def __anext__(self) -> Word:
        """The next word; whoever stops waiting for it loses nothing."""
        while not self._words:
            self._news = asyncio.get_running_loop().create_future()
            await self._news
        return self._words.popleft()

    async def aclose(self) -> None:
        self._stream.leave(self._number)


class _Stream:
    """One stream to a decider, from the first question on. State: the questions under way by number, and what is to be sent."""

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
        self.heard = 0  # answers so far
        self.life = asyncio.create_task(self._live(), name=f"questions to {target}")

    @property
    def has_room(self) -> bool:
        return not (self._is_doubted or self.life.done()) and len(self._questions) < MAX_IN_FLIGHT and len(self._unsent) < MAX_IN_FLIGHT

    def ask(self, request: scheduler_pb2.ScheduleRequest) -> PendingSchedule:
        number = next(self._numbers)
        question = self._questions[number] = PendingSchedule(self, number, request)
        self._send(scheduler_pb2.ScheduleStreamRequest(request=request, number=number))
        return question

    def leave(self, number: int) -> None:
        """Nobody waits for the answer, if it has not come yet."""
        if self._questions.pop(number, None) is not None and not self.life.done():
            self._send(scheduler_pb2.ScheduleStreamRequest(number=number, withdrawn=True))
        if self._is_doubted and not self._questions:
            self.life.cancel()

    def doubt(self) -> None:
        """It takes no further question, and ends with those that it has."""
        if not self._is_doubted:
            self._is_doubted = True
            self._channels.forget(str(self._target))

    def _send(self, message: scheduler_pb2.ScheduleStreamRequest) -> None:
        self._unsent.append(message)
        self._has_unsent.set()

    async def _live(self) -> None:
        """Until the stream breaks: who still waits is then told why."""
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
        writing = asyncio.create_task(self._keep_writing(call), name=f"questions written to {self._target}")
        try:
            while isinstance(answer := await call.read(), scheduler_pb2.ScheduleStreamResponse):
                self._hear(answer)
        finally:
            writing.cancel()
            call.cancel()

    async def _keep_writing(self, call: StreamCall) -> None:
        with suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # whoever reads hears why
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
        """One that stops, or does not lead, refuses whoever waits there, and another one may not."""
        refusal = from_refusal(wire)
        return Unreachable(Failure(str(self._target), str(refusal))) if isinstance(refusal, ANOTHER_ANSWERS) else SchedulerRejected(refusal)

    def _number_of(self, request_id: str) -> int:
        """Deciders of earlier versions repeat only the request's name."""
        return next((number for number, question in self._questions.items() if question.request_id == request_id), 0)


class ScheduleStreams:
    """State: the streams that are open, by decider. `learn` is told the addresses of sidecars as deciders tell them."""

    def __init__(self, channels: ChannelCache, learn: Callable[[Sequence[str]], None]) -> None:
        self._channels = channels
        self._learn = learn
        self._streams: dict[Target, list[_Stream]] = {}

    def ask(self, target: Target, request: scheduler_pb2.ScheduleRequest) -> PendingSchedule:
        """Under way at once; close it when nothing more is wanted."""
        streams = self._streams.setdefault(target, [])
        stream = next((stream for stream in streams if stream.has_room), None)
        if stream is None:
            streams[:] = [stream for stream in streams if not stream.life.done()]
            stream = _Stream(self, target, self._channels, self._learn)
            streams.append(stream)
        return stream.ask(request)

    async def close(self) -> None:
        """Ends every stream; who still waits is told so."""
        lives = [stream.life for streams in self._streams.values() for stream in streams]
        for life in lives:
            life.cancel()
        if lives:
            await asyncio.wait(lives)

    def __repr__(self) -> str:
        return f"<Questions to {len(self._streams)} deciders>"
