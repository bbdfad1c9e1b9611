"""The client of a gossip sidecar."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
from sidecar_peer import StandInSidecar, served_sidecar

from roost.client.gossip import GossipClient, MemberStatus, WorkerPresence
from roost.v1 import gossip_pb2


@pytest.fixture
async def sidecar() -> AsyncIterator[StandInSidecar]:
    async with served_sidecar() as made:
        yield made


async def test_members_are_typed(sidecar: StandInSidecar) -> None:
    async with GossipClient(sidecar.address) as client:
        own, other = (await client.members()).members
    assert (own.node_id, own.status, own.worker, own.is_self, own.age_s) == (
        "worker-1",
        MemberStatus.ALIVE,
        WorkerPresence.HERE,
        True,
        0.5,
    )
    assert (other.status, other.worker, other.grpc_address) == (MemberStatus.DEAD, WorkerPresence.NONE, "")


async def test_a_watcher_receives_each_change(sidecar: StandInSidecar) -> None:
    sidecar.statuses = [gossip_pb2.MEMBER_STATUS_ALIVE, gossip_pb2.MEMBER_STATUS_SUSPECT, gossip_pb2.MEMBER_STATUS_DEAD]
    seen = []
    async with GossipClient(sidecar.address) as client:
        async for membership in client.watch_members():
            seen.append(membership.members[1].status.value)
            if len(seen) == 3:
                break
    assert seen == ["alive", "suspect", "dead"]


async def test_a_watcher_keeps_its_interval_if_the_sidecar_ends_each_stream_at_once(monkeypatch) -> None:
    async def send_once(self, request, context):
        yield gossip_pb2.WatchMembersResponse()

    monkeypatch.setattr(StandInSidecar, "WatchMembers", send_once)
    async with served_sidecar() as sidecar, GossipClient(sidecar.address) as client, aclosing(client.watch_members(60)) as changes:
        await anext(changes)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(changes), 0.3)
