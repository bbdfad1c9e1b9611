"""Conversations survive unloads and slot reuse on real llama.cpp servers, and no failure costs more than a prefill.

The model is tiny and random. Reuse is read from the server's own count of cached tokens.
"""

import asyncio
import json
import os
import random
import resource
import shutil
import signal
from contextlib import asynccontextmanager

import pytest
from engine_subjects import needs_xllamacpp
from installed_servers import SEARCH_PATH
from local_cluster import LocalCluster
from server_worker import eventually, worker_with
from tiny_gguf import write_tiny_gguf

from roost.placement.queueing.fairness import Tenant
from roost.relay.messages import HttpChunk, HttpRequest
from roost.worker.conversations import slots, store
from roost.worker.requests.generation import GenerationRequest

pytestmark = [needs_xllamacpp, pytest.mark.slow]
PROGRAM = shutil.which("llama-server", path=SEARCH_PATH)
PRESET = f'preset = "llama.cpp"\noptions.program = "{PROGRAM}"'
ENGINES = ["", pytest.param(PRESET, marks=pytest.mark.skipif(not PROGRAM, reason="needs llama-server"), id="preset")]


@pytest.fixture(autouse=True)
def stores(monkeypatch):
    """The stores of the test's workers. They save although the tiny model's prefill is quick."""
    monkeypatch.setattr(slots, "SAVE_MULTIPLE", 0.0)
    made, init = [], store.ConversationStore.__init__

    def remember(self, *arguments):
        init(self, *arguments)
        made.append(self)

    monkeypatch.setattr(store.ConversationStore, "__init__", remember)
    return made


@asynccontextmanager
async def serving(folder, keys="", parallel=1, **settings):
    folder.mkdir(exist_ok=True)
    path = write_tiny_gguf(folder / "m.gguf", trained=2048)
    entry = f'[models.m]\nsource = "path:{path}"\nlimits = {{ context_tokens = 2048, parallel = {parallel} }}\n{keys}\n'
    async with worker_with(folder, entry, **{"memory": "2GB", **settings}) as running:
        yield running


class Talk:
    """A conversation of about 600 tokens."""

    def __init__(self, seed=0, tenant=None):
        rng = random.Random(seed)
        self.messages = [{"role": "user", "content": " ".join(rng.choice("bcdfg") + rng.choice("aeiou") for _ in range(300))}]
        self.tenant = tenant and Tenant(tenant)

    async def turn(self, running, cache_peer="", **fields):
        """Take a turn, and return the share of the prompt that the server did not compute."""
        body = json.dumps({"messages": self.messages, "max_tokens": 4, "temperature": 0, **fields}).encode()
        request = GenerationRequest(model="m", http=HttpRequest("/v1/chat/completions", body), tenant=self.tenant, cache_peer=cache_peer)
        reply = json.loads(b"".join([event.body async for event in running.runtime.generate(request) if isinstance(event, HttpChunk)]))
        self.messages += [reply["choices"][0]["message"], {"role": "user", "content": "go on"}]
        return reply["timings"]["cache_n"] / (reply["timings"]["cache_n"] + reply["timings"]["prompt_n"])


async def undisturbed(running, turns=2):
    """Return the messages of a conversation that stays in its slot. Its tenant keeps it apart from the others."""
    talk = Talk(tenant="undisturbed")
    for _ in range(turns):
        await talk.turn(running)
    return talk.messages


@pytest.mark.parametrize("keys", ENGINES)
@pytest.mark.e2e
async def test_a_conversation_survives_an_unload_and_gives_the_same_answer(tmp_path, keys):
    async with serving(tmp_path, keys) as running:
        talk = Talk()
        assert await talk.turn(running) == 0
        await running.runtime.unload("m")
        assert running.reporter.state().timings["m"].kv_token_bytes > 0
        assert not [path for path in (tmp_path / "files").rglob("*") if ".slots-" in str(path)]
        assert await talk.turn(running) > 0.9
        assert talk.messages == await undisturbed(running)


@pytest.mark.parametrize("keys", ENGINES)
async def test_eight_conversations_share_two_slots(tmp_path, keys, stores):
    async with serving(tmp_path, keys, parallel=2) as running:
        talks = [Talk(seed) for seed in range(8)]
        await asyncio.gather(*(talk.turn(running) for talk in talks))
        for _ in range(3):
            assert min(await asyncio.gather(*(talk.turn(running) for talk in talks))) > 0.9
        assert len(list(stores[-1])) <= 8  # a turn replaces the one before it


async def test_a_request_whose_slot_the_server_chooses_destroys_no_conversation(tmp_path):
    async with serving(tmp_path, parallel=2) as running:
        talk = Talk()
        await talk.turn(running)
        await Talk(1).turn(running, n=2)
        assert await talk.turn(running) > 0.9


@pytest.mark.parametrize("keys", ENGINES)
async def test_no_tenant_gets_anothers_state_from_a_file_or_a_slot(tmp_path, keys):
    async with serving(tmp_path, keys) as running:
        mine = Talk(tenant="a")
        await mine.turn(running)
        assert await Talk(tenant="b").turn(running) == 0
        assert await Talk(tenant="c").turn(running, n=1) == 0
        assert await mine.turn(running) > 0.9
        assert await Talk().turn(running) == 0


async def test_one_setting_turns_saving_off(tmp_path):
    async with serving(tmp_path, conversation_disk=0) as running:
        talk = Talk()
        await talk.turn(running)
        assert await talk.turn(running) > 0.9
        await running.runtime.unload("m")
        assert await talk.turn(running) == 0


async def test_the_least_recently_used_go_first_and_all_expire(tmp_path, stores, monkeypatch):
    async with serving(tmp_path) as running:
        talks = [Talk(seed) for seed in range(4)]
        for talk in talks:
            await talk.turn(running)
            if stores[-1].size_bytes and stores[-1].budget_bytes > 10**9:
                stores[-1].budget_bytes = round(3.5 * stores[-1].size_bytes)
        await running.runtime.unload("m")
        assert stores[-1].size_bytes <= stores[-1].budget_bytes
        assert await talks[3].turn(running) > 0.9
        assert await talks[0].turn(running) < 0.1
        monkeypatch.setattr(store, "EXPIRY_S", 0.0)
        await eventually(lambda: stores[-1].size_bytes == 0)


def flip_bytes(file, size_bytes):
    os.pwrite(file, b"\x55" * 4096, size_bytes // 2)


@pytest.mark.parametrize("damage", [flip_bytes, lambda file, size_bytes: os.ftruncate(file, size_bytes // 2)], ids=["corrupt", "truncated"])
async def test_a_damaged_file_costs_a_prefill(tmp_path, stores, damage):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        [saved] = stores[-1]
        await saved.checksum
        with open(f"/proc/self/fd/{saved.file}", "r+b") as file:  # noqa: ASYNC230, PTH123
            damage(file.fileno(), saved.size_bytes)
        assert await talk.turn(running) == 0
        assert talk.messages == await undisturbed(running)


async def test_changed_weights_cost_a_prefill(tmp_path):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        write_tiny_gguf(tmp_path / "new.gguf", seed=2, trained=2048).replace(tmp_path / "m.gguf")
        assert await talk.turn(running) == 0


def server_pid(running):
    return running.runtime.host.model_of(running.runtime.core.cache.get("m")).pid


@pytest.mark.parametrize("where", ["before", "during"])
async def test_a_full_disk_costs_a_prefill(tmp_path, monkeypatch, stores, where):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        if where == "before":
            monkeypatch.setattr(store, "FREE_BYTES", 10**18)
        else:  # the server's writes fail as on a full disk
            resource.prlimit(server_pid(running), resource.RLIMIT_FSIZE, (100_000, 100_000))
        await Talk(1).turn(running)
        assert not list(stores[-1])
        assert await talk.turn(running) < 0.1
        assert talk.messages == await undisturbed(running)


async def test_a_crash_during_the_save_of_an_unload_costs_a_prefill(tmp_path, stores):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        os.kill(pid := server_pid(running), signal.SIGSTOP)
        unloading = asyncio.create_task(running.runtime.unload("m"))
        await eventually(lambda: list(stores[-1]))
        os.kill(pid, signal.SIGKILL)
        await unloading
        assert await talk.turn(running) == 0
        assert talk.messages == await undisturbed(running)


def test_a_crashed_workers_folder_is_removed_but_not_a_running_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "STALE_S", -1.0)
    running, left = store.SlotFolder(tmp_path), tmp_path / ".slots-crashed"
    left.mkdir()
    (left / "half-written").touch()
    assert {store.SlotFolder(tmp_path).path, running.path} >= set(tmp_path.iterdir()) >= {running.path}
    assert running.path.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("has_left", [False, True], ids=["from a slot of a running worker", "handed over at a shutdown"])
async def test_a_conversation_moves_to_another_worker(tmp_path, has_left):
    cluster, talk = LocalCluster(tmp_path), Talk()
    try:
        await asyncio.to_thread(cluster.start_coordinator)
        link = {"coordinator_host": "127.0.0.1", "coordinator_port": cluster.port}
        async with serving(tmp_path / "2", node_id="w2", **link) as second:
            async with serving(tmp_path / "1", node_id="w1", **link) as first:
                await asyncio.to_thread(cluster.await_live, 2)
                await talk.turn(first)
                if not has_left:
                    stranger = Talk()
                    stranger.messages[0]["content"] = stranger.messages[0]["content"][:400]
                    assert await stranger.turn(second, "w1") == 0
                    assert await Talk(tenant="other").turn(second, "w1") == 0
                    assert await talk.turn(second, "w1") > 0.9
            if has_left:
                assert await talk.turn(second, "w1") > 0.9
            assert talk.messages == await undisturbed(second)
    finally:
        await asyncio.to_thread(cluster.stop)
