"""Track the stream over which the coordinator sends commands to each worker. If a worker opens several, the newest is used."""

import asyncio
import re
from collections.abc import Callable
from typing import Final

from roost.cluster.errors import RoostError, StaleCoordinator, WorkerSuperseded, WorkerUnreachable
from roost.scheduler_driver.admin.commands import Action, CommandResult
from roost.scheduler_driver.admin.streams import WorkerStream, command_ids, no_term

NEW_TERM_WAIT_S: Final = 5.0  # several election rounds
NEW_TERM_POLL_S: Final = 0.05


def _newer_term(result: CommandResult) -> int:
    """If a worker rejected a command as coming from a stale leader, return the newer leadership term in its error message, else 0."""
    if result.reason != StaleCoordinator.reason:
        return 0
    return max(map(int, re.findall(r"[0-9]{1,20}", result.message)), default=0)


class _FencedStream(WorkerStream):
    """A command stream to a worker that also detects when the worker has seen a newer leader than this coordinator.

    If the worker rejects a command for that reason, `observe_term` is called with the newer election term.
    """

    observe_term: Callable[[int], None]

    def resolve(self, result: CommandResult) -> bool:
        self.observe_term(_newer_term(result))
        return super().resolve(result)


class WorkerStreams:
    """Sends commands over the workers' open streams.

    `command_prefix` makes command ids unique to this process. `term` returns the current leadership term.
    """

    def __init__(
        self, command_prefix: str, term: Callable[[], int] = no_term, observe_term: Callable[[int], None] = lambda _: None
    ) -> None:
        self._observe_term = observe_term
        self._current: dict[str, WorkerStream] = {}
        self._ids = command_ids(command_prefix)
        self._term = term
        self._opened = 0

    def next_number(self) -> int:
        """Allocate the sequence number of a new worker stream. The scheduler uses it to tell a worker's current stream from older ones."""
        self._opened += 1
        return self._opened

    def open(self, worker_id: str, epoch: int, number: int) -> WorkerStream:
        """Register a worker's new stream and close its previous one. Call it only after the scheduler accepts the stream's first report."""
        current = self._current.get(worker_id)
        if current is not None:
            current.end(WorkerSuperseded(worker_id, current.epoch, epoch))
        stream = self._current[worker_id] = _FencedStream(worker_id, epoch, number, self._ids, self._term)
        stream.observe_term = self._observe_term
        return stream

    def close(self, stream: WorkerStream) -> bool:
        """Close a worker's stream and unregister it. Return False if the worker had already opened a newer one."""
        stream.end(WorkerUnreachable(stream.worker_id, "its stream was closed"))
        if self._current.get(stream.worker_id) is not stream:
            return False
        del self._current[stream.worker_id]
        return True

    def get(self, worker_id: str) -> WorkerStream:
        """Return the worker's current stream. Raises WorkerUnreachable if it has none."""
        stream = self._current.get(worker_id)
        if stream is None:
            raise WorkerUnreachable(worker_id, "it has no stream to this coordinator, so it cannot receive commands")
        return stream

    async def command(self, worker_id: str, action: Action, timeout_s: float) -> CommandResult:
        """Send a command to a worker and return its result. Raises NoCapacity, WorkerUnreachable, NotLeading.

        A worker rejects a command if it has seen a higher leader election term. This can happen to the real leader if etcd or the
        Kubernetes Lease lost data. The leader then increases its term and sends the command again, which a stale leader cannot do.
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
        """If the worker is connected, end its gRPC stream with the error `why`."""
        stream = self._current.get(worker_id)
        if stream is not None:
            stream.end(why)

    def __contains__(self, worker_id: object) -> bool:
        return worker_id in self._current

    def __len__(self) -> int:
        return len(self._current)
