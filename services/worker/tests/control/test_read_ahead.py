"""The next model's weights are read while the old model drains."""

import asyncio
import os
import threading
import time
from collections import Counter

import pytest
from server_worker import complete, eventually, ready, stand_in, worker_with

from roost.scheduler_driver.admin.codec import command_to_wire
from roost.scheduler_driver.admin.commands import Command, ReadModelAhead
from roost.worker.control import assembly
from roost.worker.control.resources import read_ahead
from roost.worker.control.resources.read_ahead import read_files
from roost.worker.control.schedulers.commands import CommandHandler
from roost.worker.conversations.matching import Conversation, Owner

SIZE = 40_000_000


@pytest.fixture
def weights(tmp_path):
    with (tmp_path / "weights.bin").open("wb") as file:
        file.truncate(SIZE)
    return tmp_path / "weights.bin"


@pytest.mark.parametrize(
    ("limit", "is_stopped", "expected"), [(10**9, False, 2 * SIZE), (SIZE + 5, False, SIZE + 5), (-1, False, 0), (10**9, True, 0)]
)
def test_files_are_read_up_to_the_limit_and_bad_ones_are_skipped(weights, limit, is_stopped, expected):
    stop = threading.Event()
    if is_stopped:
        stop.set()
    assert read_files([weights.with_name("missing"), weights.parent, weights, weights], limit, stop) == expected


@pytest.mark.parametrize(("ram", "expected"), [(10**10, SIZE), (80_000_000, 0)], ids=["free RAM", "full RAM"])
async def test_the_weights_are_read_while_the_old_model_still_runs(tmp_path, weights, monkeypatch, ram, expected):
    read = []
    monkeypatch.setattr(read_ahead, "read_files", lambda *arguments: read.append(read_files(*arguments)) or read[-1])
    monkeypatch.setattr(read_ahead, "machine_memory_bytes", lambda: ram)
    catalogue = stand_in("a", tmp_path, size="80MB") + stand_in("b", tmp_path, size="80MB", more=f'source = "path:{weights}"')
    async with worker_with(tmp_path, catalogue) as running:
        busy = asyncio.create_task(complete(running, "a", "after prefill"))
        await eventually(lambda: ready(running))
        waiting = asyncio.create_task(complete(running, "b"))
        await eventually(lambda: read)
        assert (read, waiting.done()) == ([expected], False)
        busy.cancel()
        await waiting


async def test_an_announced_model_is_read_with_its_saved_conversation_and_nothing_is_evicted(tmp_path, weights, monkeypatch):
    read, sendfile = Counter(), os.sendfile

    def counting(target, source, *span):
        sent = sendfile(target, source, *span)
        read[os.fstat(source).st_size] += sent
        return sent

    stores = []
    monkeypatch.setattr(assembly, "ReadAhead", lambda *parts: stores.append(parts[-1]) or read_ahead.ReadAhead(*parts))
    monkeypatch.setattr(os, "sendfile", counting)
    catalogue = stand_in("a", tmp_path, size="80MB") + stand_in("b", tmp_path, size="80MB", more=f'source = "path:{weights}"')
    async with worker_with(tmp_path, catalogue) as running:
        await complete(running, "a")
        [store] = stores
        for model, size in (("a", 1000), ("b", 2000)):
            (tmp_path / model).write_bytes(b"x" * size)
            store.finish(store.begin(Conversation(Owner(model, "", "")), 0.0, size), os.open(tmp_path / model, os.O_RDONLY))
        command = command_to_wire(Command("1", ReadModelAhead("b")))
        assert (await CommandHandler(running.runtime, clock=time.monotonic).execute(command)).code == 0
        await eventually(lambda: read[2000])
        assert (read, ready(running)) == ({SIZE: SIZE, 2000: 2000}, {"a"})


async def test_an_announcement_ends_with_the_next_load(tmp_path, weights, monkeypatch):
    read = []
    monkeypatch.setattr(read_ahead, "read_files", lambda files, *_: read.append(list(files)) or 0)
    others = "".join(stand_in(name, tmp_path, size="80MB") for name in "ac")
    async with worker_with(tmp_path, others + stand_in("b", tmp_path, size="80MB", more=f'source = "path:{weights}"')) as running:
        for count in (1, 2):
            running.runtime.expect_load("b")
            await eventually(lambda count=count: read.count([weights]) >= count)
            for model in "ac":
                await complete(running, model)
            assert read.count([weights]) == count
