"""Saves and restores of a slot, and the time that they may take."""

import asyncio
import os
import time
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from roost.worker.conversations.disk_speed import STALE_S
from roost.worker.conversations.files import SlotFolder
from roost.worker.conversations.matching import Conversation, Owner, SlotContent
from roost.worker.conversations.store import ConversationStore, save_limit_s
from roost.worker.engines.slots.calls import SlotCalls
from roost.worker.engines.slots.saving import SlotSaver
from roost.worker.hosting.model_host import CLOSE_TIMEOUT_S
from roost.worker.kvcache.layout import SlotLayout

GB = 10**9


def saver_with(folder, token_bytes, token_s):
    store = ConversationStore(folder, GB, Mock(), AsyncMock(), Mock(), tuple)
    saver = SlotSaver("m", store, None, SlotLayout(4, 4096, 4096, 4096, lambda tokens: tokens * token_bytes))
    saver.token_s = token_s
    return saver, store.disk_speed


async def test_a_restore_that_is_cancelled_while_it_waits_never_reaches_the_server(tmp_path):
    is_lending, may_lend = asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def lend(_):
        is_lending.set()
        await may_lend.wait()
        yield tmp_path

    calls = SlotCalls("m", SlotFolder(tmp_path), None, "", SimpleNamespace(side_call=lambda **_: nullcontext()), lend)
    calls.restore = AsyncMock(return_value=True)
    descriptor = os.open(os.devnull, os.O_RDONLY)
    cancelled = asyncio.create_task(calls.restore_open_file(1, descriptor))
    await is_lending.wait()
    cancelled.cancel()
    await asyncio.wait({cancelled})
    may_lend.set()
    assert await calls.restore_open_file(2, descriptor)
    os.close(descriptor)
    assert [call.args[0] for call in calls.restore.await_args_list] == [2]


def test_an_unload_waits_long_enough_for_an_agents_conversation_on_a_hard_disk():
    size_bytes = 120_000 * 131_000
    assert size_bytes / 150e6 < save_limit_s(size_bytes) < CLOSE_TIMEOUT_S


@pytest.mark.parametrize(("token_bytes", "pays"), [(131_000, True), (4_000, False)])
def test_a_long_restart_ends_evictions_only_if_their_saves_are_slow(tmp_path, token_bytes, pays):
    saver, disk = saver_with(tmp_path, token_bytes, 0.01)
    disk.record(GB, 1.0, time.monotonic())
    assert (saver.restart_limit_s(30_000) > 60) == pays


@pytest.mark.parametrize(("bytes_per_s", "age_s", "saves"), [(0, 0, True), (5 * GB, 0, True), (GB, 0, False), (GB, STALE_S, True)])
def test_a_fast_card_saves_unless_the_disk_has_lately_been_measured_as_too_slow(tmp_path, monkeypatch, bytes_per_s, age_s, saves):
    monkeypatch.setattr("roost.worker.conversations.store.FREE_BYTES", -(10**15))
    saver, disk = saver_with(tmp_path, 131_000, 1 / 5000)
    disk.record(bytes_per_s, 1.0, time.monotonic() - age_s)
    assert saver.would_save(SlotContent(Conversation(Owner("m", "f", ""), b"text", 5000, 5000)), 5000) == saves
