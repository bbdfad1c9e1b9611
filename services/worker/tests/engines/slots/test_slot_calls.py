"""Restores and cancels keep the worker's view of a slot true."""

import asyncio
import os
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from roost.worker.conversations.files import SlotFolder
from roost.worker.conversations.matching import Conversation, Owner, SlotContent
from roost.worker.conversations.store import ConversationStore, save_limit_s
from roost.worker.engines.slots.calls import SlotCalls, SlotFile, SlotStatus
from roost.worker.engines.slots.leases import Slot, UnpinnedSlots
from roost.worker.engines.slots.pool import AdapterSlots
from roost.worker.engines.slots.server_slots import ServerSlots, SlotLayout
from roost.worker.engines.upstream.slots import Allowance, RequestOrigin
from roost.worker.hosting.model_host import CLOSE_TIMEOUT_S

OWNER = Owner("m", "f", "a")


def slots_with(**calls):
    return ServerSlots(
        "m", SimpleNamespace(servers=set()), SimpleNamespace(**calls), SlotLayout(4, 4096, 4096, 4096, lambda tokens: tokens)
    )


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


async def test_a_cancelled_request_keeps_its_cells_until_the_server_is_idle():
    slots = slots_with(
        list_slots=AsyncMock(side_effect=[{0: SlotStatus(False, 10), 1: SlotStatus(is_busy, 5)} for is_busy in (True, False)])
    )
    slots.free[0] = SlotContent(Conversation(OWNER, b"text", 900, 900), cells=1000, is_cut=True)
    for cells in (1000, 10):
        await slots.count_cut()
        assert slots.free[0].cells == cells


def test_a_request_whose_slot_the_server_chooses_reuses_nothing_while_another_tenant_holds_one():
    slots = slots_with()
    Slot(slots, 3, Conversation(OWNER, b"text"), Allowance(10), 10, None)
    assert UnpinnedSlots(slots, OWNER._replace(tenant="b"), Allowance(10), 10).request_fields == {"cache_prompt": False}


@pytest.mark.parametrize("is_disturbed", [False, True])
async def test_a_save_is_dropped_if_a_request_of_the_servers_choice_may_have_taken_its_slot(tmp_path, is_disturbed):
    async def save(*_):
        if is_disturbed:
            UnpinnedSlots(slots, OWNER._replace(tenant="b"), Allowance(100), 100)
        (tmp_path / "kv").write_bytes(b"kv")
        return SlotFile(os.open(tmp_path / "kv", os.O_RDONLY), 1000)

    store = ConversationStore(tmp_path, 10**6, Mock(), AsyncMock(), Mock())
    slots = ServerSlots("m", store, SimpleNamespace(save=save), SlotLayout(4, 4096, 4096, 4096, lambda tokens: tokens))
    await slots.save_prefix(1, Conversation(OWNER, b"text", 1000, 1000, is_prefix=True))
    assert len(list(store)) == (not is_disturbed)
    store.close()


def test_an_unload_waits_long_enough_for_an_agents_conversation_on_a_hard_disk():
    size_bytes = 120_000 * 131_000
    assert size_bytes / 150e6 < save_limit_s(size_bytes) < CLOSE_TIMEOUT_S


async def test_a_request_for_one_slot_does_not_wait_for_the_saves_that_an_embedding_needs(tmp_path):
    is_saving, may_save = asyncio.Event(), asyncio.Event()

    async def save(*_):
        is_saving.set()
        await may_save.wait()

    store = ConversationStore(tmp_path, 10**6, Mock(), AsyncMock(), Mock())
    slots = ServerSlots("m", store, SimpleNamespace(save=save), SlotLayout(4, 4096, 4096, 4096, lambda tokens: tokens))
    slots.free[3] = SlotContent(Conversation(OWNER, b"text" * 1000, 1000, 1000), cells=1000)
    pool, origin = AdapterSlots(slots, "f"), RequestOrigin(tenant="a")
    embedding = asyncio.create_task(pool.take(None, origin, 10))
    await is_saving.wait()
    assert isinstance(await pool.take(b"other", origin, 10), Slot)
    assert not embedding.done()
    may_save.set()
    assert isinstance(await embedding, UnpinnedSlots)
    store.close()


@pytest.mark.parametrize(("token_bytes", "pays"), [(131_000, True), (4_000, False)])
def test_a_long_restart_ends_evictions_only_if_their_saves_are_slow(tmp_path, token_bytes, pays):
    store = ConversationStore(tmp_path, 10**6, Mock(), AsyncMock(), Mock())
    slots = ServerSlots("m", store, None, SlotLayout(4, 4096, 4096, 4096, lambda tokens: tokens * token_bytes))
    slots.token_s = 0.01
    assert (slots.restart_limit_s(30_000) > 60) == pays


async def test_a_slot_that_a_request_is_about_to_take_is_not_saved(tmp_path):
    is_erasing, may_erase = asyncio.Event(), asyncio.Event()

    async def erase(_):
        is_erasing.set()
        return await may_erase.wait()

    store, save = ConversationStore(tmp_path, 10**6, Mock(), AsyncMock(), Mock()), AsyncMock(return_value=None)
    slots = ServerSlots("m", store, SimpleNamespace(save=save, erase=erase), SlotLayout(4, 4096, 4096, 4096, lambda tokens: tokens))
    for number, text, tokens in ((1, b"text" * 1000, 1000), (2, b"else" * 1000, 1000), (3, b"tiny", 100)):
        slots.free[number] = SlotContent(Conversation(OWNER, text, tokens, tokens), cells=tokens)
    chat = asyncio.create_task(AdapterSlots(slots, "f").take(b"text" * 1000 + b"more", RequestOrigin(tenant="a"), 3050))
    await is_erasing.wait()
    await slots.save_idle()
    may_erase.set()
    assert (await chat).request_fields == {"id_slot": 1}
    assert {call.args[0] for call in save.await_args_list} == {2}
    store.close()
