"""Handle the requests of one scheduling stream, independent of protobuf.

Most requests get their response before the next is read. Queued requests wait concurrently. Once MAX_IN_FLIGHT are queued, reading pauses,
which applies backpressure to the client.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.values import value
from roost.placement.decision import Decision
from roost.placement.queueing.model_queue import Ticket
from roost.placement.request import PlacementRequest
from roost.service.rpc.streams import Rest
from roost.service.scheduler.shell import DeciderShell, QueuePosition
from roost.service.scheduler.sidecars import Sidecars

MAX_IN_FLIGHT: Final = 1_000  # queued requests per stream; equal to the process's queue capacity


@value
class StreamedRequest:
    """One request on a stream, or its validation error. An invalid request gets an error response and does not end the stream.

    A non-zero `number` identifies the request on its stream, and enables queue position updates. `is_withdrawn` cancels the request with
    that number. `is_dry_run` only previews the decision.
    """

    request_id: str
    request: PlacementRequest | RoostError
    is_dry_run: bool = False
    number: int = 0
    is_withdrawn: bool = False

    @property
    def key(self) -> str | int:
        """The key that identifies the request among those in flight."""
        return self.number or self.request_id


@value
class StreamedResponse:
    """A message to the client: a request's decision, error or queue position, or the addresses of the failover sidecars."""

    request_id: str
    result: Decision | RoostError | QueuePosition | tuple[str, ...]
    number: int = 0


class ScheduleSession:
    """Serves one scheduling stream. Each queued request has a ticket, and a task in `waiting`."""

    def __init__(
        self,
        decide: Callable[[StreamedRequest, PlacementRequest], Decision | Ticket],
        post: Callable[[StreamedResponse], Rest | None],
        *,
        shell: DeciderShell,
        sidecars: Sidecars,
        waiting: asyncio.TaskGroup,
    ) -> None:
        self._decide = decide
        self._post = post
        self._shell = shell
        self._sidecars = sidecars
        self._waiting = waiting
        self._told_sidecars = 0
        self._tickets: dict[str | int, Ticket] = {}
        self._landed = asyncio.Event()

    def take(self, question: StreamedRequest) -> Rest | None:
        """Handle one request. Return a continuation if one must be awaited before the next request. Raises PeerGone."""
        if question.is_withdrawn:
            if (ticket := self._tickets.get(question.key)) is not None:
                self._shell.withdraw(ticket)
            return None
        if question.number and self._told_sidecars != self._sidecars.version:
            return partial(self._take_after_sidecars, question)
        result = self._answer_now(question)
        if not isinstance(result, Ticket):
            return self._post(StreamedResponse(question.request_id, result, question.number))
        self._tickets[question.key] = result
        task = self._waiting.create_task(self._answer_later(question, result))
        task.add_done_callback(lambda _: self._land(question.key, result))  # a task cancelled before it starts runs no cleanup
        return self._until_one_lands if len(self._tickets) >= MAX_IN_FLIGHT else None

    def _answer_now(self, question: StreamedRequest) -> Decision | RoostError | Ticket:
        request = question.request
        if not isinstance(request, PlacementRequest):
            return request
        if not question.request_id:
            return InvalidField("request_id", "is empty; on a stream each request needs one, to match its response")
        if self._tickets and question.key in self._tickets:
            field = "number" if question.number else "request_id"
            return InvalidField(field, f"{question.key!r} is in flight on this stream; wait for its response or use another")
        try:
            return self._decide(question, request)
        except RoostError as refusal:
            return refusal

    async def _take_after_sidecars(self, question: StreamedRequest) -> None:
        self._told_sidecars = self._sidecars.version
        await self._write(StreamedResponse("", self._sidecars.addresses()))
        if (rest := self.take(question)) is not None:
            await rest()

    async def _answer_later(self, question: StreamedRequest, ticket: Ticket) -> None:
        try:
            result: Decision | RoostError = await self._shell.answer(ticket, partial(self._say, question) if question.number else None)
        except RoostError as refusal:
            result = refusal
        await self._say(question, result)
        self._land(question.key, ticket)

    async def _say(self, question: StreamedRequest, result: Decision | RoostError | QueuePosition) -> None:
        await self._write(StreamedResponse(question.request_id, result, question.number))

    async def _write(self, answer: StreamedResponse) -> None:
        if (rest := self._post(answer)) is not None:
            await rest()

    def _land(self, key: str | int, ticket: Ticket) -> None:
        if self._tickets.get(key) is ticket:
            del self._tickets[key]
            self._shell.give_up(ticket)
            self._landed.set()

    async def _until_one_lands(self) -> None:
        while len(self._tickets) >= MAX_IN_FLIGHT:
            self._landed.clear()
            await self._landed.wait()
