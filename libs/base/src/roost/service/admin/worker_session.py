"""Serve one worker's stream: receive reports and command results, and send commands. Independent of gRPC and protobuf."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

from roost.cluster.errors import InvalidField
from roost.cluster.worker_state import WorkerState
from roost.service.admin.commands import Command, CommandResult
from roost.service.admin.streams import WorkerStream
from roost.service.auth.callers import check_worker_identity
from roost.service.rpc.incoming import Incoming
from roost.service.rpc.streams import StopSignal, Write, stream_tasks

FIRST_REPORT_S: Final = 10.0  # a worker sends its first report as soon as it connects

WorkerMessage = WorkerState | CommandResult
W = TypeVar("W")


async def first_report(messages: Incoming[WorkerMessage]) -> WorkerState | None:
    """Wait for the first report. Return None if the stream ends first.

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


async def serve_stream(
    stream: WorkerStream,
    messages: Incoming[WorkerMessage],
    write: Write[W | Command],
    *,
    welcome: W,
    report: Callable[[WorkerState], None],
    stop: StopSignal,
) -> None:
    """Send `welcome`, then relay reports, results and commands until the worker ends the stream.

    Raises, possibly in an exception group: InvalidField (bad message or changed epoch), ServerStopping, the errors of `report`, and the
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
