"""A silent call to the only worker, whose connection may have died with an address."""

import asyncio
import math
from types import SimpleNamespace

import pytest

from roost.client.transport.channels import ChannelCache
from roost.client.transport.worker_channels import WorkerChannels
from roost.gateway.router.failover_check import FailoverCheck


@pytest.mark.parametrize(
    ("moved_at", "may_leave", "leaves"),
    [(5, True, True), (5, False, False), (-1, True, False), (9.9, True, False), (-math.inf, True, False)],
)
async def test_a_request_that_may_move_leaves_a_connection_that_a_newer_one_has_outlived(monkeypatch, moved_at, may_leave, leaves):
    decision = SimpleNamespace(worker_id="w", worker_address="old:1")
    flow = SimpleNamespace(decision=decision, silent_since=0, may_leave=lambda _: may_leave)
    monkeypatch.setattr(FailoverCheck, "_has_other_worker", lambda *_: asyncio.sleep(0, False))
    check = FailoverCheck(flow, SimpleNamespace(moved_at=lambda *_: moved_at))
    assert await check._can_go_elsewhere(None, 10) == leaves


async def test_only_a_probe_at_another_address_shows_that_a_worker_has_moved(monkeypatch):
    monkeypatch.setattr(WorkerChannels, "_probe_once", lambda *_: asyncio.sleep(0, ""))
    channels, probed = WorkerChannels(ChannelCache(None), (), None), asyncio.Event()
    channels.on_probe = lambda _: probed.set()
    channels.probe("w", "new:1")
    await probed.wait()
    assert channels.moved_at("w", "new:1") == -math.inf < channels.moved_at("w", "old:1")
    await channels.close()
