"""What whoever asks a decider can ask, whatever door they come by: handlers translate, call this, and do nothing else. No wire types."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from roost.placement.decision import Decision
from roost.placement.records import DecisionRecord
from roost.placement.request import PlacementRequest
from roost.placement.waiting_line import Ticket
from roost.service.scheduler.clerk import Admit, Check, Clerk
from roost.service.scheduler.conversation import Answer, Conversation, Question
from roost.service.scheduler.explaining import remembered
from roost.service.scheduler.knowledge import Knowledge
from roost.service.scheduler.shell import DeciderShell
from roost.service.scheduler.sidecars import Sidecars
from roost.service.streams import Rest, StopSignal, Write, stream_tasks

Each = Callable[[Callable[[Question], Rest | None]], Awaitable[None]]
"""Gives all questions of a stream to its argument, as `Incoming.each` does."""


class Desk:
    """Serves any number of callers at once. `check` and `admit` are its clerk's."""

    def __init__(
        self,
        shell: DeciderShell,
        *,
        stop: StopSignal,
        sidecars: Sidecars | None = None,
        check: Check | None = None,
        admit: Admit | None = None,
    ) -> None:
        self._shell = shell
        self._clerk = Clerk(shell, check, admit)
        self._stop = stop
        self._sidecars = sidecars or Sidecars()

    async def ask(self, request: PlacementRequest) -> Decision:
        """Where the request should run, at once or when there is room.

        Raises UnknownModel, ModelTooLarge, DeadlineImpossible, NoWorkers (none now, or none in time), NoCapacity, ServerStopping, and what
        `check` and `admit` raise.
        """
        answer = self._clerk.ask(request)
        return await self._shell.answer(answer) if isinstance(answer, Ticket) else answer

    def preview(self, request: PlacementRequest) -> Decision:
        """As `Clerk.preview`."""
        return self._clerk.preview(request)

    async def stream(self, each: Each, post: Callable[[Answer], Rest | None]) -> None:
        """Returns when every question is answered and no more come. Raises ServerStopping."""
        async with stream_tasks() as tasks:
            watch = tasks.create_task(self._stop.refuse_when_set())
            async with asyncio.TaskGroup() as waiting:  # left when all that wait are answered
                await each(Conversation(self._clerk, post, shell=self._shell, sidecars=self._sidecars, waiting=waiting).take)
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


Mark = tuple[int, int, int, int, int, int]


def _mark_of(known: Knowledge) -> Mark:
    """Differs from an earlier one if and only if something that a watcher sees has changed."""
    view, placer, *_ = known
    counts = placer.statistics
    return (view.version, placer.reservations, counts.total_requests, counts.hits, counts.cold_starts, counts.joins)
