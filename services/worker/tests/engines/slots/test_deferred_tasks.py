"""A real llama.cpp server runs every call that it has deferred for a busy slot, in whichever order its slots become free."""

import asyncio
import json
import os
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from server_worker import worker_with
from tiny_adapters import write_adapters
from tiny_gguf import TINY_KINDS

from roost.worker.engines.llama_server.model import adapter_fields
from roost.worker.engines.slots import deferred
from roost.worker.engines.slots.server_slots import ServerSlots
from roost.worker.kvcache.slots import SlotStatus

pytestmark = [needs_xllamacpp, pytest.mark.slow]
PROGRAM = shutil.which("llama-server", path=SEARCH_PATH)
PRESET = f'preset = "llama.cpp"\noptions.program = "{PROGRAM}"'
NEEDS_PROGRAM = pytest.mark.skipif(not PROGRAM, reason="needs llama-server")
ON_PRESET = pytest.param("dense", PRESET, marks=NEEDS_PROGRAM, id="preset")
WITHOUT_LIST = pytest.param("dense", f'{PRESET}\nargs = ["--no-slots"]', marks=NEEDS_PROGRAM, id="without-list")
PROMPT = list(range(300, 340))
ARRIVAL_S = 0.2  # for a call to reach the server's queue. If it comes later, the test passes without the fault's order.


class Server:
    """Calls that go straight to a worker's llama.cpp server."""

    def __init__(self, slots):
        self.calls, self.count = slots.calls, slots.layout.count
        self.client, self.url = slots.calls._client, f"{slots.calls._url}/completion"
        self.streams = {}

    async def occupy(self, number, **fields):
        self.streams[number] = AsyncExitStack()
        body = {"prompt": PROMPT, "id_slot": number, "stream": True, "ignore_eos": True, **fields}
        await self.streams[number].enter_async_context(await self.client.send("POST", self.url, json_body=body))

    async def free(self, number):
        await self.streams.pop(number).aclose()
        while (statuses := await self.calls.list_slots()) and statuses[number].is_busy:  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def queue(self, call):
        task = asyncio.create_task(call)
        await asyncio.sleep(ARRIVAL_S)
        return task

    async def complete(self, **fields):
        pending = self.calls._watch.begin_request(0)
        try:
            return json.loads((await self.client.call("POST", self.url, json_body={"prompt": PROMPT, "n_predict": 1, **fields})).body)
        finally:
            self.calls._watch.end_request(pending)


@pytest.fixture
def serving(tmp_path, monkeypatch):
    made, init = [], ServerSlots.__init__
    monkeypatch.setattr(ServerSlots, "__init__", lambda self, *arguments: made.append(self) or init(self, *arguments))

    @asynccontextmanager
    async def serve(kind, keys, *, has_adapter=False):
        path = TINY_KINDS[kind](tmp_path / "m.gguf", only_words=True, trained=32_768)
        catalogue = f'[models.m]\nsource = "path:{path}"\nlimits.context_tokens = 32768\n{keys}\n'
        if has_adapter:
            write_adapters(path, [tmp_path / "a.gguf"], spread=0.01)
            catalogue += f'[models.a]\nbase = "m"\nsource = "path:{tmp_path}/a.gguf"\n'
        async with worker_with(tmp_path, catalogue, memory="2GB", threads=1) as running, asyncio.timeout(HANG_TIMEOUT_S):
            await running.runtime.load("m")
            yield Server(made[-1])

    return serve


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ("hybrid", ""), ("dense", 'options.draft = "m.gguf"'), ON_PRESET])
async def test_a_save_and_an_erase_end_although_their_slots_become_free_in_the_other_order(serving, kind, keys):
    async with serving(kind, keys) as server:
        await server.occupy(0)
        await server.occupy(1)
        save = await server.queue(server.calls.save(0))
        erase = await server.queue(server.calls.erase(1))
        await server.free(1)
        await server.free(0)
        file = await save
        os.close(file.descriptor)
        assert await erase
        assert len(PROMPT) <= file.tokens
        assert (await server.complete(id_slot=0))["timings"]["cache_n"] > len(PROMPT) // 2


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ON_PRESET, WITHOUT_LIST])
async def test_a_request_for_all_slots_starts_although_an_erase_is_queued_before_it(serving, kind, keys):
    async with serving(kind, keys) as server:
        await server.occupy(0)
        erase = await server.queue(server.calls.erase(0))
        request = await server.queue(server.complete(n_cmpl=server.count))
        await server.free(0)
        assert await erase
        assert len(await request) == server.count


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), WITHOUT_LIST])
async def test_an_erase_ends_although_a_request_that_cannot_start_is_queued_before_it(serving, kind, keys):
    async with serving(kind, keys) as server:
        await server.occupy(0)
        request = await server.queue(server.complete(id_slot=0, prompt=[10**6]))  # only its slot checks the tokens
        erase = await server.queue(server.calls.erase(0))
        await asyncio.sleep(deferred.CHECKS * deferred.CHECK_S)  # without a list, an empty prompt is then queued too
        await server.free(0)
        assert await erase
        assert "error" in await request


async def test_a_slot_whose_save_was_woken_keeps_its_adapters_tokens(serving):
    async with serving("dense", "", has_adapter=True) as server:
        await server.occupy(0, **adapter_fields(0))
        await server.occupy(1, **adapter_fields(0))
        save = await server.queue(server.calls.save(0))
        erase = await server.queue(server.calls.erase(1))
        await server.free(1)
        await server.free(0)
        os.close((await save).descriptor)
        assert await erase
        assert (await server.complete(id_slot=0, **adapter_fields(0)))["timings"]["cache_n"] == len(PROMPT) - 1


ADAPTER, BASE = ((0, 1.0),), ((0, 0.0),)


@pytest.mark.parametrize(
    ("other_slot", "is_woken"),
    [
        pytest.param(lambda _: SlotStatus(False, 5, BASE), True, id="idle"),
        pytest.param(lambda at: SlotStatus(True, at, ADAPTER), True, id="generates"),
        pytest.param(lambda _: SlotStatus(True, -1, ADAPTER), True, id="lists-only-between-batches"),
        pytest.param(lambda _: SlotStatus(True, 2048, ADAPTER), False, id="one-slow-batch"),
        pytest.param(lambda at: SlotStatus(True, at, BASE), False, id="generates-with-another-adapter"),
    ],
)
async def test_an_action_is_woken_only_if_the_server_has_passed_it_over_and_can_run_the_empty_prompt(monkeypatch, other_slot, is_woken):
    monkeypatch.setattr(deferred, "CHECK_S", 0)
    lists, complete_empty = [], AsyncMock()

    async def list_slots():
        lists.append({0: SlotStatus(False, 40, ADAPTER), 1: other_slot(len(lists))})
        return lists[-1]

    tasks = deferred.DeferredTasks(SimpleNamespace(has_request=False), list_slots, complete_empty)
    with tasks.action(0):
        while len(lists) < 20:  # noqa: ASYNC110
            await asyncio.sleep(0)
    tasks.close()
    assert {call.args for call in complete_empty.await_args_list} == ({(0, ADAPTER)} if is_woken else set())


async def test_an_empty_prompt_that_waits_for_its_slot_does_not_keep_another_slots_action_waiting():
    woken = {0: asyncio.Event(), 1: asyncio.Event()}

    async def complete_empty(number, _):
        woken[number].set()
        await asyncio.Event().wait()

    tasks = deferred.DeferredTasks(SimpleNamespace(has_request=False), AsyncMock(return_value={}), complete_empty)
    with tasks.action(0):
        await woken[0].wait()
        with tasks.action(1):
            await woken[1].wait()
    tasks.close()


async def test_an_empty_prompt_for_a_free_slot_waits_out_a_slow_batch(monkeypatch):
    monkeypatch.setattr(deferred, "CHECK_S", 0)
    monkeypatch.setattr(deferred, "PROMPT_S", 0.001)
    has_run = asyncio.Event()

    async def complete_empty(*_):
        await asyncio.sleep(50 * deferred.PROMPT_S)
        has_run.set()

    list_slots = AsyncMock(return_value={0: SlotStatus(False, 40), 1: SlotStatus(True, -1)})
    tasks = deferred.DeferredTasks(SimpleNamespace(has_request=False), list_slots, complete_empty)
    with tasks.action(0):
        await asyncio.wait_for(has_run.wait(), HANG_TIMEOUT_S)
    tasks.close()
