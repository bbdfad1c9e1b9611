"""Which stream is a worker's current one.

State: worker name → its current stream. Invariant: a worker has at most one current stream, the one opened last.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Final

from roost.cluster.errors import RoostError, StaleCoordinator, WorkerSuperseded, WorkerUnreachable
from roost.service.admin.commands import Action, CommandResult
from roost.service.admin.streams import CommandIds, WorkerStream, alone

NEW_TERM_WAIT_S: Final = 5.0  # several election rounds
NEW_TERM_POLL_S: Final = 0.05


def _newer_term(result: CommandResult) -> int:
    """Return the term for which a worker rejected a command as stale, or 0. Workers of every release name both terms in the message."""
    if result.reason != StaleCoordinator.reason:
        return 0
    return max(map(int, re.findall(r"[0-9]{1,20}", result.message)), default=0)


class _FencedStream(WorkerStream):
    """A stream that passes the term of each stale-term rejection to `observe_term`, also for commands that nobody awaits."""

    observe_term: Callable[[int], None]

    def resolve(self, result: CommandResult) -> bool:
        self.observe_term(_newer_term(result))
        return super().resolve(result)


class WorkerStreams:
    """Reaches a worker by the stream that it holds to this process. `command_prefix` names this life of it; `term` is `WorkerStream`'s."""

    def __init__(self, command_prefix: str, term: Callable[[], int] = alone, observe_term: Callable[[int], None] = lambda _: None) -> None:
        self._observe_term = observe_term
        self._current: dict[str, WorkerStream] = {}
        self._ids = CommandIds(command_prefix)
        self._term = term
        self._opened = 0

    def next_number(self) -> int:
        """The number of the stream that is about to be opened: its first report carries it into the view."""
        self._opened += 1
        return self._opened

    def open(self, worker_id: str, epoch: int, number: int) -> WorkerStream:
        """The worker's new current stream; the one it replaces is ended. Whether `epoch` may have it, the view has judged before."""
        current = self._current.get(worker_id)
        if current is not None:
            current.end(WorkerSuperseded(worker_id, current.epoch, epoch))
        stream = self._current[worker_id] = _FencedStream(worker_id, epoch, number, self._ids.next_id, self._term)
        stream.observe_term = self._observe_term
        return stream

    def close(self, stream: WorkerStream) -> bool:
        """Ends `stream`; false if it was no longer the worker's current one."""
        stream.end(WorkerUnreachable(stream.worker_id, "its stream was closed"))
        if self._current.get(stream.worker_id) is not stream:
            return False
        del self._current[stream.worker_id]
        return True

    def get(self, worker_id: str) -> WorkerStream:
        """Raises WorkerUnreachable if the worker holds no stream."""
        stream = self._current.get(worker_id)
        if stream is None:
            raise WorkerUnreachable(worker_id, "it holds no stream to this coordinator, so commands cannot be sent to it")
        return stream

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        """What the worker answers. Raises NoCapacity, WorkerUnreachable, NotLeading.

        A worker may know a higher term than the real leader's, if the election's store has lost data. The election then raises the term,
        and the command is sent again. A stale leader gets no new term.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        result = await self.get(worker_id).command(action, timeout_s)
        if newer := _newer_term(result):
            wait_until = min(deadline, clock() + NEW_TERM_WAIT_S)
            while clock() < wait_until:
                if self._term() >= newer:
                    return await self.get(worker_id).command(action, deadline - clock())
                await asyncio.sleep(NEW_TERM_POLL_S)
        return result

    def end(self, worker_id: str, why: RoostError) -> None:
        """Ends the worker's stream, if it has one."""
        stream = self._current.get(worker_id)
        if stream is not None:
            stream.end(why)

    def __contains__(self, worker_id: object) -> bool:
        return worker_id in self._current

    def __len__(self) -> int:
        return len(self._current)

    def __repr__(self) -> str:
        return f"<WorkerStreams {len(self)} open>"
