"""Command streams: every command gets exactly one result."""

import asyncio

import pytest

from roost.cluster.errors import NoCapacity, ServerStopping, WorkerSuperseded, WorkerUnreachable
from roost.coordinator.worker_streams import WorkerStreams
from roost.scheduler_driver.admin.commands import CommandResult, Drain, LoadModel
from roost.scheduler_driver.admin.streams import MAX_COMMANDS, WorkerStream

LONG_S = 5.0


def opened(streams: WorkerStreams, worker_id: str = "worker-1", epoch: int = 1) -> WorkerStream:
    return streams.open(worker_id, epoch, streams.next_number())


async def test_a_command_returns_its_result() -> None:
    stream = opened(WorkerStreams("c"))
    pending = asyncio.create_task(stream.command(LoadModel("m"), LONG_S))
    command = await stream.next_command()
    assert command.action == LoadModel("m")
    assert stream.resolve(CommandResult(command.command_id, elapsed_s=2.0))
    assert (await pending).elapsed_s == 2.0
    assert not stream.resolve(CommandResult(command.command_id))


async def test_command_ids_are_unique_over_all_workers() -> None:
    streams = WorkerStreams("c")
    one, other = opened(streams, "worker-1"), opened(streams, "worker-2")
    pending = [asyncio.create_task(stream.command(Drain(), LONG_S)) for stream in (one, other, one)]
    commands = [await one.next_command(), await other.next_command(), await one.next_command()]
    assert len({command.command_id for command in commands}) == 3
    for task in pending:
        task.cancel()


async def test_a_worker_that_does_not_respond_in_time_is_unreachable() -> None:
    stream = opened(WorkerStreams("c"))
    with pytest.raises(WorkerUnreachable, match=r"load_model .*0\.01 s"):
        await stream.command(LoadModel("m"), 0.01)


async def test_a_command_whose_caller_left_is_not_sent() -> None:
    stream = opened(WorkerStreams("c"))
    with pytest.raises(WorkerUnreachable):
        await stream.command(LoadModel("given-up"), 0.0)
    pending = asyncio.create_task(stream.command(LoadModel("wanted"), LONG_S))
    assert (await stream.next_command()).action == LoadModel("wanted")
    pending.cancel()


async def test_the_end_of_a_stream_fails_pending_and_later_commands() -> None:
    stream = opened(WorkerStreams("c"))
    pending = asyncio.create_task(stream.command(LoadModel("m"), LONG_S))
    await stream.next_command()
    stream.end(ServerStopping("the coordinator"))
    with pytest.raises(WorkerUnreachable, match="stream ended"):
        await pending
    with pytest.raises(WorkerUnreachable, match="has ended"):
        await stream.command(LoadModel("m"), LONG_S)
    with pytest.raises(ServerStopping):
        await stream.raise_when_ended()


async def test_pending_commands_are_bounded() -> None:
    stream = opened(WorkerStreams("c"))
    async with asyncio.TaskGroup() as tasks:
        pending = [tasks.create_task(stream.command(LoadModel("m"), LONG_S)) for _ in range(MAX_COMMANDS)]
        commands = [await stream.next_command() for _ in pending]
        with pytest.raises(NoCapacity):
            await stream.command(LoadModel("m"), LONG_S)
        for command in commands:
            stream.resolve(CommandResult(command.command_id))
    assert all(task.result().code == 0 for task in pending)


async def test_a_newer_stream_replaces_the_older_one() -> None:
    streams = WorkerStreams("c")
    old, new = opened(streams), opened(streams, epoch=2)
    with pytest.raises(WorkerSuperseded, match="epoch 2"):
        await old.raise_when_ended()
    assert streams.get("worker-1") is new
    assert not streams.close(old)
    assert streams.get("worker-1") is new
    assert streams.close(new)
    with pytest.raises(WorkerUnreachable, match="no stream"):
        streams.get("worker-1")
