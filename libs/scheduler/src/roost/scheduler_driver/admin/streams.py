"""Serve a worker's long-lived stream to the scheduler, independent of gRPC: receive state reports, send commands, match results.

Every command completes exactly once: with its result, its timeout, or the end of the stream. At most MAX_COMMANDS are pending per stream. A
command that its sender abandons is cancelled at the worker.
"""

import asyncio
from collections.abc import Callable, Iterator
from itertools import count
from typing import Final

from roost.cluster.errors import InvalidField, NoCapacity, RoostError, WorkerUnreachable
from roost.cluster.worker_state import WorkerState
from roost.infra.auth.callers import check_worker_identity
from roost.infra.rpc.incoming import Incoming
from roost.infra.rpc.streams import StopSignal, Write, stream_tasks
from roost.scheduler_driver.admin.commands import Action, Cancel, Command, CommandResult, UnloadModel

MAX_COMMANDS: Final = 64  # a worker runs 1 load at a time, so a longer queue indicates a caller stuck in a loop
FIRST_REPORT_S: Final = 10.0  # a worker sends its first report as soon as it connects

WorkerMessage = WorkerState | CommandResult


def command_ids(prefix: str) -> Iterator[str]:
    """Generate ids for commands to workers. They are unique across restarts if `prefix` differs for each run of the process."""
    return (f"{prefix}-{number}" for number in count(1))


def no_term() -> int:
    """Return 0, which commands to workers carry in place of a Raft-style leader term when leader election is off."""
    return 0


class WorkerStream:
    """The scheduler's end of one worker's gRPC stream. It queues commands for the worker and matches the results to them.

    `number` increases with each new stream. `term` returns the leader election term, and raises if this process is not the leader. Create
    the object in an event loop.
    """

    def __init__(self, worker_id: str, epoch: int, number: int, ids: Iterator[str], term: Callable[[], int] = no_term) -> None:
        self.worker_id = worker_id
        self.epoch = epoch
        self.number = number
        self._ids = ids
        self._term = term
        self._outbox: asyncio.Queue[Command] = asyncio.Queue(maxsize=2 * MAX_COMMANDS)  # half is reserved for cancellations
        self._pending: dict[str, asyncio.Future[CommandResult]] = {}
        self._unawaited: set[str] = set()  # ids of queued commands whose result is not awaited
        self._ended: asyncio.Future[RoostError] = asyncio.get_running_loop().create_future()

    def check(self, state: WorkerState) -> None:
        """Verify that a state report comes from the worker process that opened this stream.

        Raises InvalidField if it does not. If the stream has ended, raises the error that ended it.
        """
        if self._ended.done():
            raise self._ended.result()
        if state.node_id != self.worker_id:
            raise InvalidField("node_id", f"may not change on a stream (was {self.worker_id}, is {state.node_id})")
        if state.epoch != self.epoch:
            raise InvalidField("epoch", f"may not change on a stream (was {self.epoch}, is {state.epoch})")

    async def command(self, action: Action, timeout_s: float) -> CommandResult:
        """Send a command to the worker and return the result, even a failed one.

        Cancelling the caller cancels the command. A timeout cancels only an unload; a load continues. Raises NoCapacity (too many pending
        commands), WorkerUnreachable (timeout, or the stream ended) and the errors of `term`.
        """
        if self._ended.done():
            raise WorkerUnreachable(self.worker_id, "its stream has ended")
        if len(self._pending) >= MAX_COMMANDS or self._outbox.qsize() >= MAX_COMMANDS:
            raise NoCapacity(f"{self.worker_id} has {MAX_COMMANDS} commands pending", 1.0)
        command = Command(next(self._ids), action, self._term())
        future: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        self._pending[command.command_id] = future
        self._outbox.put_nowait(command)
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        except asyncio.CancelledError:
            self._cancel(command)
            raise
        except TimeoutError:
            if isinstance(action, UnloadModel):  # a late unload would surprise the caller
                self._cancel(command)
            raise WorkerUnreachable(self.worker_id, f"it did not respond to {action.kind} within {timeout_s:.3g} s") from None
        finally:
            del self._pending[command.command_id]

    def _cancel(self, command: Command) -> None:
        if not self._ended.done() and not self._outbox.full():
            cancel = Command(next(self._ids), Cancel(command.command_id), command.term)
            self._unawaited.add(cancel.command_id)
            self._outbox.put_nowait(cancel)

    async def next_command(self) -> Command:
        """Wait for the next command to send to the worker. Skip commands whose sender has timed out or been cancelled."""
        while True:
            command = await self._outbox.get()
            if command.command_id in self._pending:
                return command
            if command.command_id in self._unawaited:
                self._unawaited.remove(command.command_id)
                return command

    def resolve(self, result: CommandResult) -> bool:
        """Deliver a worker's command result to the task that awaits it. Return False if no task is waiting."""
        future = self._pending.get(result.command_id)
        if future is None or future.done():
            return False
        future.set_result(result)
        return True

    def end(self, why: RoostError) -> None:
        """End the worker's stream with the error `why`, and fail its pending commands. Later calls have no effect."""
        if self._ended.done():
            return
        self._ended.set_result(why)
        for future in self._pending.values():
            if not future.done():
                future.set_exception(WorkerUnreachable(self.worker_id, "its stream ended before it responded"))

    async def raise_when_ended(self) -> None:
        """Wait until the worker's stream is ended by a call to `end(why)`, then raise `why`."""
        raise await asyncio.shield(self._ended)


async def first_report(messages: Incoming[WorkerMessage]) -> WorkerState | None:
    """Wait for a worker's first state report on its stream. Return None if the stream ends first.

    Raises InvalidField, or NotAllowed if the report's worker id does not match the caller's identity.
    """
    try:
        async with asyncio.timeout(FIRST_REPORT_S):
            first = await anext(messages, None)
    except TimeoutError:
        raise InvalidField("report", f"the first report did not arrive within {FIRST_REPORT_S:g} s") from None
    if isinstance(first, CommandResult):
        raise InvalidField("message", "the first message of a stream must be a report")
    if first is not None:
        check_worker_identity(first.node_id)
    return first


async def serve_stream[W](
    stream: WorkerStream,
    messages: Incoming[WorkerMessage],
    write: Write[W | Command],
    *,
    welcome: W,
    report: Callable[[WorkerState], None],
    stop: StopSignal,
) -> None:
    """Serve a worker's stream until it ends: send the `welcome` message, then receive state reports and results and send commands.

    Raises, possibly in an exception group: InvalidField (bad message or restarted worker), ServerStopping, the errors of `report`, and the
    error passed to `stream.end`.
    """

    def handle_message(message: WorkerMessage) -> None:
        if isinstance(message, CommandResult):
            stream.resolve(message)
        else:
            stream.check(message)
            report(message)

    async with stream_tasks() as tasks:
        await write(welcome)  # sent even if the worker closed the stream after its first report
        background = (_send(stream, write), stream.raise_when_ended(), stop.raise_when_set())
        running = [tasks.create_task(companion) for companion in background]
        await messages.each(handle_message)
        for task in running:
            task.cancel()


async def _send(stream: WorkerStream, write: Write[Command]) -> None:
    while True:
        await write(await stream.next_command())
