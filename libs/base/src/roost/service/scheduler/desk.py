"""What whoever asks a decider can ask, whatever door they come by: handlers translate, call this, and do nothing else. No wire types.

Most requests of a stream are decided as they are read and answered before the next one is read. Those that wait for a worker are in flight
beside it; when MAX_IN_FLIGHT are, nothing more is read, which the caller feels as flow control.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable
from typing import Final

from roost.cluster.errors import InvalidField, RoostError
from roost.cluster.values import value
from roost.placement.decision import Decision
from roost.placement.records import DecisionRecord
from roost.placement.request import PlacementRequest
from roost.placement.waiting_line import Ticket
from roost.service.access.tenants import not_told_apart
from roost.service.scheduler.explaining import remembered
from roost.service.scheduler.knowledge import Knowledge
from roost.service.scheduler.shell import DeciderShell, QueuePosition
from roost.service.scheduler.sidecars import Sidecars
from roost.service.streams import StopSignal, Write, stream_tasks

MAX_IN_FLIGHT: Final = 1_000  # requests of one stream that wait for a worker; the waiting room of the process is as large


@value
class Question:
    """One request of a stream, or why it is none: a bad one is answered like any other and the stream lives.

    `is_dry_run`: it is asked for where the request would go, and nothing else. With a `number`, which names it on its stream, its asker
    also hears how it waits. `is_withdrawn`: nobody waits any more for the answer to the question of that number.
    """

    request_id: str
    request: PlacementRequest | RoostError
    is_dry_run: bool = False
    number: int = 0
    is_withdrawn: bool = False

    @property
    def key(self) -> str | int:
        """What names it among those in flight."""
        return self.number or self.request_id


@value
class Answer:
    """What is said to the question: its answer, or how it waits. Beside no question: the sidecars that may be asked instead of us."""

    request_id: str
    result: Decision | RoostError | QueuePosition | tuple[str, ...]
    number: int = 0


class Desk:
    """Serves any number of callers at once. `check` raises where somebody else decides; None: nobody else ever does.

    `admit` makes of each request what its caller may have, or raises.
    """

    def __init__(
        self,
        shell: DeciderShell,
        *,
        stop: StopSignal,
        sidecars: Sidecars | None = None,
        check: Callable[[], object] | None = None,
        admit: Callable[[PlacementRequest], PlacementRequest] = not_told_apart,
    ) -> None:
        self._shell = shell
        self._admit = admit
        self._check = check
        self._stop = stop
        self._sidecars = sidecars or Sidecars()

    async def ask(self, request: PlacementRequest) -> Decision:
        """Where the request should run, at once or when there is room.

        Raises UnknownModel, ModelTooLarge, DeadlineImpossible, NoWorkers (none now, or none in time), NoCapacity, ServerStopping, and what
        `check` and `admit` raise.
        """
        if self._check is not None:
            self._check()
        answer = self._shell.ask(self._admit(request))
        return await self._shell.answer(answer) if isinstance(answer, Ticket) else answer

    def preview(self, request: PlacementRequest) -> Decision:
        """Where the request would run if it came now; nothing is reserved or counted. Raises as `ask`, and InvalidField if it may wait."""
        if request.may_queue:
            raise InvalidField("allow_queueing", "has no meaning with dry_run, which is answered at once; leave one of them out")
        if self._check is not None:
            self._check()
        return self._shell.preview(self._admit(request))

    async def stream(self, questions: AsyncIterable[Question], write: Write[Answer]) -> None:
        """Returns when every question is answered and no more come. Raises ServerStopping."""
        flights, told_sidecars = _Flights(), 0
        async with stream_tasks() as tasks:
            watch = tasks.create_task(self._stop.refuse_when_set())
            async with asyncio.TaskGroup() as waiting:  # left when all that wait are answered
                async for question in questions:
                    if question.is_withdrawn:
                        if (ticket := flights.ticket(question.key)) is not None:
                            self._shell.withdraw(ticket)
                        continue
                    if question.number and told_sidecars != self._sidecars.version:
                        told_sidecars = self._sidecars.version
                        await write(Answer("", self._sidecars.addresses()))
                    result = self._answer_now(question, flights)
                    if isinstance(result, Ticket):
                        await flights.start(question.key, result)
                        waiting.create_task(self._answer_later(question, result, flights, write))
                    else:
                        await write(Answer(question.request_id, result, question.number))
            watch.cancel()

    def state(self) -> Knowledge:
        """All that is known."""
        shell = self._shell
        is_alone = not (shell.placer.is_view_shared or self._sidecars.version)
        return Knowledge(shell.view, shell.placer, shell.now, is_alone)

    async def watch(self, interval_s: float, write: Write[Knowledge]) -> None:
        """All that is known, now and after each change, but not more often than that. Raises NoCapacity, ServerStopping."""
        changes = self._shell.changes
        async with stream_tasks() as tasks:
            with changes.watching():
                tasks.create_task(self._stop.refuse_when_set())
                while True:
                    known = self.state()
                    mark = _mark_of(known)
                    await write(known)
                    await asyncio.sleep(interval_s)
                    await changes.until(lambda mark=mark: _mark_of(self.state()) != mark)  # type: ignore[misc]

    def explain(self, request_id: str) -> tuple[DecisionRecord, ...]:
        """Every decision on that request that is remembered, or without a name the last ones, in order. Raises UnknownRequest."""
        return remembered(self._shell.decider, request_id)

    @property
    def now(self) -> float:
        """The decider's time."""
        return self._shell.now

    def _answer_now(self, question: Question, flights: _Flights) -> Decision | RoostError | Ticket:
        if isinstance(question.request, RoostError):
            return question.request
        if not question.request_id:
            return InvalidField("request_id", "is empty; on a stream each request needs one, to match its answer")
        if question.key in flights:
            field = "number" if question.number else "request_id"
            return InvalidField(field, f"{question.key!r} is in flight on this stream; wait for its answer or use another")
        try:
            if self._check is not None:
                self._check()
            return self.preview(question.request) if question.is_dry_run else self._shell.ask(self._admit(question.request))
        except RoostError as refusal:
            return refusal

    async def _answer_later(self, question: Question, ticket: Ticket, flights: _Flights, write: Write[Answer]) -> None:
        def tell(standing: QueuePosition) -> Awaitable[None]:
            return write(Answer(question.request_id, standing, question.number))

        try:
            try:
                result: Decision | RoostError = await self._shell.answer(ticket, tell if question.number else None)
            except RoostError as refusal:
                result = refusal
            await write(Answer(question.request_id, result, question.number))
        finally:
            flights.land(question.key)


Mark = tuple[int, int, int, int, int, int]


def _mark_of(known: Knowledge) -> Mark:
    """Differs from an earlier one if and only if something that a watcher sees has changed."""
    view, placer, *_ = known
    counts = placer.statistics
    return (view.version, placer.reservations, counts.total_requests, counts.hits, counts.cold_starts, counts.joins)


class _Flights:
    """The questions of one stream that wait for a worker, by what names them; at most MAX_IN_FLIGHT."""

    def __init__(self) -> None:
        self._tickets: dict[str | int, Ticket] = {}
        self._room = asyncio.Semaphore(MAX_IN_FLIGHT)

    async def start(self, key: str | int, ticket: Ticket) -> None:
        """Waits until there is room."""
        await self._room.acquire()
        self._tickets[key] = ticket

    def land(self, key: str | int) -> None:
        del self._tickets[key]
        self._room.release()

    def ticket(self, key: str | int) -> Ticket | None:
        return self._tickets.get(key)

    def __contains__(self, key: object) -> bool:
        return key in self._tickets
