"""A follower takes only its own database, and a gateway's keys stay right through a frozen leader and a full disk."""

import asyncio
import errno
from contextlib import AsyncExitStack
from types import SimpleNamespace

import grpc
import pytest

from roost.cluster.lineage import Lineage
from roost.infra.config import follower as module
from roost.infra.config.follower import ConfigFollower
from roost.v1 import admin_pb2, admin_pb2_grpc

OLD = Lineage("a", 5)


@pytest.mark.parametrize(
    ("offered", "last", "is_taken"),
    [
        (Lineage("b"), Lineage("a"), True),
        (Lineage("a", 6), OLD, True),
        (Lineage("a", 4), OLD, False),
        (Lineage("b", 9), OLD, False),
        (Lineage("b").succeeded_by("c", [OLD]), OLD, True),
        (OLD.succeeded_by("b", []).succeeded_by("c", []), OLD, True),
        (Lineage("a", 9), OLD.succeeded_by("b", []), False),
        (Lineage("", 5), OLD, True),  # a coordinator of 0.2.0 leads
        (Lineage(), OLD, False),  # --database is missing
        (Lineage("a", 5), Lineage("", 5), True),  # the upgrade from 0.2.0
        (Lineage("b"), Lineage("", 5), False),
        (Lineage("b").succeeded_by("c", []), Lineage("", 5), True),
    ],
)
def test_a_database_continues_only_itself_and_those_that_it_has_replaced(offered, last, is_taken):
    assert offered.continues(last) is is_taken


class StandInCoordinator(admin_pb2_grpc.AdminServicer):
    """Sends the snapshots that the test offers, and is otherwise as silent as a frozen coordinator."""

    def __init__(self):
        self.snapshots, self.receipts, self.serial = asyncio.Queue(), asyncio.Queue(), 0

    def offer(self, database, revision, *keys, **fields):
        self.serial += 1
        entries = [admin_pb2.ConfigEntry(kind="key", name=name) for name in keys]
        self.snapshots.put_nowait(
            admin_pb2.ConfigSnapshot(serial=self.serial, database=database, revision=revision, entries=entries, **fields)
        )

    async def WatchConfig(self, request_iterator, context):
        async def send():
            while True:
                await context.write(admin_pb2.WatchConfigResponse(snapshot=await self.snapshots.get()))

        sending = asyncio.create_task(send())
        try:
            async for message in request_iterator:
                if message.HasField("receipt"):
                    self.receipts.put_nowait(message.receipt)
        finally:
            sending.cancel()


@pytest.fixture
async def following(tmp_path, monkeypatch):
    """2 coordinators, and each list of keys that a gateway has applied."""

    async def apply(entries):
        applied.append([entry.name for entry in entries])

    user = SimpleNamespace(apply=apply, receipt=admin_pb2.ConfigReceipt)
    monkeypatch.setattr(module, "SAVE_RETRY_S", 0.02)
    coordinators, addresses, applied = (StandInCoordinator(), StandInCoordinator()), [], []
    async with AsyncExitStack() as cleanup:
        for coordinator in coordinators:
            admin_pb2_grpc.add_AdminServicer_to_server(coordinator, server := grpc.aio.server())
            addresses.append(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
            await server.start()
            cleanup.push_async_callback(server.stop, 0)
        task = asyncio.create_task(ConfigFollower(addresses, None, tmp_path).run(admin_pb2.Subscriber(role="gateway", name="g"), user))
        yield *coordinators, applied
        task.cancel()
        await asyncio.wait([task])


def saved(folder):
    entries = ConfigFollower([], None, folder).saved()
    return entries and [entry.name for entry in entries]


async def test_a_gateway_follows_a_new_leader_while_the_old_one_is_silent_and_never_goes_back(following, tmp_path):
    old, new, applied = following
    old.offer("a", 1, "ada", "bob")
    await old.receipts.get()
    new.offer("a", 2, "ada")
    await new.receipts.get()
    old.offer("a", 1, "ada", "bob")
    old.offer("b", 7, "eve")
    old.offer("c", 8, is_unchanged=True, replaces=["a", "b"])
    assert (await old.receipts.get()).serial == old.serial
    assert (applied, saved(tmp_path)) == ([["ada", "bob"], ["ada"], ["eve"]], ["eve"])


async def test_a_follower_without_entries_remembers_that_the_cluster_has_had_keys(following, tmp_path):
    leader, *_ = following
    leader.offer("a", 1)
    leader.offer("a", 2, is_unchanged=True, has_had_keys=True)
    while (await leader.receipts.get()).serial != leader.serial:
        pass
    (restarted := ConfigFollower([], None, tmp_path)).saved()
    assert restarted.has_had_keys


async def test_a_gateway_that_cannot_save_a_revocation_says_so_and_keeps_no_older_copy(following, tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    leader, *_ = following
    leader.offer("a", 1, "ada", "bob")
    assert not (await leader.receipts.get()).problem
    with monkeypatch.context() as disk:
        disk.setattr(module, "replace_file", full)
        leader.offer("a", 2, "ada")
        assert ((await leader.receipts.get()).problem != "", saved(tmp_path)) == (True, None)
    assert ((await leader.receipts.get()).problem, saved(tmp_path)) == ("", ["ada"])
