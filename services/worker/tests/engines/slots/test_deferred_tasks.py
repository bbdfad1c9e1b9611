"""A real llama.cpp server runs every call that it has deferred for a busy slot, in whichever order its slots become free."""

import asyncio
import os
import shutil
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from server_worker import worker_with
from tiny_gguf import TINY_KINDS

from roost.worker.engines.slots.server_slots import ServerSlots

pytestmark = [needs_xllamacpp, pytest.mark.slow]
PROGRAM = shutil.which("llama-server", path=SEARCH_PATH)
PRESET = f'preset = "llama.cpp"\noptions.program = "{PROGRAM}"'
ON_PRESET = pytest.param("dense", PRESET, marks=pytest.mark.skipif(not PROGRAM, reason="needs llama-server"), id="preset")
PROMPT = list(range(300, 340))
ARRIVAL_S = 0.2  # for a call to reach the server's queue. If it comes later, the test passes without the fault's order.


class Server:
    """Calls that go straight to a worker's llama.cpp server."""

    def __init__(self, slots):
        self.calls, self.count = slots.calls, slots.layout.count
        self.client, self.url = slots.calls._client, f"{slots.calls._url}/completion"
        self.streams = {}

    async def occupy(self, number):
        self.streams[number] = AsyncExitStack()
        body = {"prompt": PROMPT, "id_slot": number, "stream": True, "ignore_eos": True}
        await self.streams[number].enter_async_context(self.client.stream("POST", self.url, json=body))

    async def free(self, number):
        await self.streams.pop(number).aclose()
        while (await self.calls.list_slots())[number].is_busy:  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def queue(self, call):
        task = asyncio.create_task(call)
        await asyncio.sleep(ARRIVAL_S)
        return task

    async def complete(self, **fields):
        pending = self.calls._watch.begin_request(0)
        try:
            return (await self.client.post(self.url, json={"prompt": PROMPT, "n_predict": 1, **fields})).json()
        finally:
            self.calls._watch.end_request(pending)


@pytest.fixture
def serving(tmp_path, monkeypatch):
    made, init = [], ServerSlots.__init__
    monkeypatch.setattr(ServerSlots, "__init__", lambda self, *arguments: made.append(self) or init(self, *arguments))

    @asynccontextmanager
    async def serve(kind, keys):
        path = TINY_KINDS[kind](tmp_path / "m.gguf", only_words=True, trained=32_768)
        catalogue = f'[models.m]\nsource = "path:{path}"\nlimits.context_tokens = 32768\n{keys}\n'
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


@pytest.mark.parametrize(("kind", "keys"), [("dense", ""), ON_PRESET])
async def test_a_request_for_all_slots_starts_although_an_erase_is_queued_before_it(serving, kind, keys):
    async with serving(kind, keys) as server:
        await server.occupy(0)
        erase = await server.queue(server.calls.erase(0))
        request = await server.queue(server.complete(n_cmpl=server.count))
        await server.free(0)
        assert await erase
        assert len(await request) == server.count
