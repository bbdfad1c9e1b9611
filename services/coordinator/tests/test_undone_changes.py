"""After a failed change of a models.toml is undone or corrected on one worker, the others get time to see that in their own files."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from hang_timeout import HANG_TIMEOUT_S

from roost.cluster.config_entries import FAILED, LOADING, MODEL, WAITING, ConfigEntry
from roost.cluster.lineage import Lineage
from roost.coordinator.admin import subscribers, withdrawn_entries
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

    async def report(self, stage, digest="bad"):
        await self.has_snapshot.wait()
        changes = [{"model": "chat", "stage": stage, "entry_digest": digest}] if stage else []
        self.inbox.put_nowait(WatchConfigRequest(receipt={"serial": 1, "changes": changes}))
        await self.inbox.join()


@asynccontextmanager
async def after_failure_on_first(digest="bad"):
    """Yield a worker on which a change has failed, one that waits for its turn, and a function that says who has a turn."""
    hub, first, second = subscribers.Subscribers(), TurnTaker("w-0"), TurnTaker("w-1")
    hub.publish(Lineage(), {subscribers.WORKER: [ConfigEntry(MODEL, "chat")]})
    async with asyncio.timeout(HANG_TIMEOUT_S), asyncio.TaskGroup() as tasks:
        for each in (first, second):
            tasks.create_task(hub.serve(each.messages(), each.write, lambda: True))
        await first.report(FAILED, digest)
        await second.report(WAITING, digest)
        yield first, second, lambda: [each.hello.name for each in hub.connected(subscribers.WORKER) if each.turns]
        for each in (first, second):
            each.inbox.put_nowait(None)


async def test_only_another_entry_gets_a_turn():
    async with after_failure_on_first() as (first, second, with_turns):
        await first.report("")
        await second.report("")
        await second.report(WAITING)
        assert with_turns() == []
        await second.report(WAITING, "better")
        assert with_turns() == ["w-1"]


async def test_a_correction_goes_on_only_where_it_has_arrived():
    async with after_failure_on_first() as (first, second, with_turns):
        await first.report(WAITING, "better")
        assert with_turns() == ["w-0"]
        await first.report("")
        assert with_turns() == []
        await second.report(WAITING, "better")
        assert with_turns() == ["w-1"]


async def test_an_entry_that_is_written_again_does_not_wait():
    async with after_failure_on_first() as (first, _, with_turns):
        await first.report("")
        await first.report(WAITING)
        assert with_turns() == ["w-0"]
        await first.report("")
        assert with_turns() == ["w-1"]


async def test_a_worker_that_keeps_the_entry_gets_its_turn_in_the_end(monkeypatch):
    monkeypatch.setattr(withdrawn_entries, "EDIT_SPREAD_S", 0.0)
    async with after_failure_on_first() as (first, second, _):
        await first.report("")
        assert await second.turns.get() == "chat"


async def test_an_earlier_undo_does_not_end_the_wait_for_a_later_one(monkeypatch):
    expired = []
    entries = withdrawn_entries.WithdrawnEntries(expired.append)
    for wait_s in (0.0, HANG_TIMEOUT_S):
        monkeypatch.setattr(withdrawn_entries, "EDIT_SPREAD_S", wait_s)
        entries.add("chat", "bad", "w-0")
    await asyncio.sleep(0.01)
    assert (entries.has("chat", "bad"), expired) == (True, [])


@pytest.mark.parametrize(("digest", "stages"), [("bad", [LOADING, ""]), ("", [""])], ids=["it-succeeds-after-all", "not-of-its-own-file"])
async def test_nothing_else_delays_the_next_turn(digest, stages):
    async with after_failure_on_first(digest) as (first, _, with_turns):
        for stage in stages:
            await first.report(stage, digest)
        assert with_turns() == ["w-1"]


async def test_the_loss_of_the_first_worker_is_no_undo():
    async with after_failure_on_first() as (first, second, _):
        first.inbox.put_nowait(None)
        assert await second.turns.get() == "chat"
