"""After a failed change of a models.toml is undone on one worker, the others get time to see the undo in their own files."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.cluster.config_entries import FAILED, LOADING, MODEL, WAITING, ConfigEntry
from roost.cluster.lineage import Lineage
from roost.coordinator.admin import subscribers
from roost.v1.admin_pb2 import WatchConfigRequest


class TurnTaker:
    """A worker's stream, for which the test writes the receipts."""

    def __init__(self, name):
        self.inbox, self.turns = asyncio.Queue(), asyncio.Queue()
        self.has_snapshot = asyncio.Event()
        self.inbox.put_nowait(WatchConfigRequest(hello={"role": "worker", "name": name}))

    async def messages(self):
        while (message := await self.inbox.get()) is not None:
            yield message
            self.inbox.task_done()

    async def write(self, response):
        if response.turn:
            self.turns.put_nowait(response.turn)
        self.has_snapshot.set()

    async def report(self, stage):
        await self.has_snapshot.wait()
        self.inbox.put_nowait(WatchConfigRequest(receipt={"serial": 1, "changes": [{"model": "chat", "stage": stage}] if stage else []}))
        await self.inbox.join()


@asynccontextmanager
async def after_failure_on_first(revision=0):
    """Yield a worker on which a change has failed, one that waits for its turn, and a function that says who has a turn."""
    hub, first, second = subscribers.Subscribers(), TurnTaker("w-0"), TurnTaker("w-1")
    hub.publish(Lineage(), {subscribers.WORKER: [ConfigEntry(MODEL, "chat", revision=revision)]})
    async with asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as tasks:
        for each in (first, second):
            tasks.create_task(hub.serve(each.messages(), each.write, lambda: True))
        await first.report(FAILED)
        await second.report(WAITING)
        yield first, second, lambda: [each.hello.name for each in hub.connected(subscribers.WORKER) if each.turns]
        for each in (first, second):
            each.inbox.put_nowait(None)


async def test_only_a_later_change_gets_a_turn():
    async with after_failure_on_first() as (first, second, with_turns):
        await first.report("")
        assert with_turns() == []
        await second.report("")
        await second.report(WAITING)
        assert with_turns() == ["w-1"]


async def test_the_first_workers_next_change_does_not_wait():
    async with after_failure_on_first() as (first, _, with_turns):
        await first.report("")
        await first.report(WAITING)
        assert with_turns() == ["w-0"]


async def test_a_worker_that_keeps_the_entry_gets_its_turn_in_the_end(monkeypatch):
    monkeypatch.setattr(subscribers, "UNDO_S", 0.0)
    async with after_failure_on_first() as (first, second, _):
        await first.report("")
        assert await second.turns.get() == "chat"


@pytest.mark.parametrize(("revision", "stages"), [(0, [LOADING, ""]), (7, [""])], ids=["it-succeeds-after-all", "entry-of-the-database"])
async def test_nothing_else_delays_the_next_turn(revision, stages):
    async with after_failure_on_first(revision) as (first, _, with_turns):
        for stage in stages:
            await first.report(stage)
        assert with_turns() == ["w-1"]


async def test_the_loss_of_the_first_worker_is_no_undo():
    async with after_failure_on_first() as (first, second, _):
        first.inbox.put_nowait(None)
        assert await second.turns.get() == "chat"
