"""Conversations survive unloads and slot reuse on real llama.cpp servers, and no failure costs more than a prefill.

The model is tiny and random. Reuse is read from the server's own count of cached tokens.
"""

import asyncio
import base64
import json
import os
import random
import resource
import shutil
import signal
import struct
import threading
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from installed_servers import SEARCH_PATH
from local_cluster import LocalCluster
from one_call import run_on, text_request
from server_worker import eventually, worker_with
from structlog.testing import capture_logs
from tiny_encoders import write_tiny_projector
from tiny_gguf import TINY_KINDS, write_tiny_gguf

from roost.cluster.prefix import hash_prompt
from roost.cluster.replica import Replica
from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.conversations import files, returns, store, transfer
from roost.worker.conversations.saved import SavedConversation
from roost.worker.engines.slots import calls as slot_calls
from roost.worker.engines.slots import saving

pytestmark = [needs_xllamacpp, pytest.mark.slow]
PROGRAM = shutil.which("llama-server", path=SEARCH_PATH)
PRESET = f'preset = "llama.cpp"\noptions.program = "{PROGRAM}"'
ENGINES = ["", pytest.param(PRESET, marks=pytest.mark.skipif(not PROGRAM, reason="needs llama-server"), id="preset")]


@pytest.fixture(autouse=True)
def stores(monkeypatch):
    """The stores of the test's workers. They save and restore although the tiny model's prefill is quick."""
    monkeypatch.setattr(saving, "SAVE_MULTIPLE", 0.0)
    monkeypatch.setattr(store, "MIN_COPY_S", HANG_TIMEOUT_S)
    made, init = [], store.ConversationStore.__init__

    def remember(self, *arguments):
        init(self, *arguments)
        made.append(self)

    monkeypatch.setattr(store.ConversationStore, "__init__", remember)
    return made


@asynccontextmanager
async def serving(folder, keys="", parallel=1, kind="dense", **settings):
    folder.mkdir(exist_ok=True)
    path = TINY_KINDS[kind](folder / "m.gguf")
    entry = f'[models.m]\nsource = "path:{path}"\nlimits = {{ context_tokens = 2048, parallel = {parallel} }}\n{keys}\n'
    async with worker_with(folder, entry, **{"memory": "2GB", **settings}) as running:
        yield running


class Talk:
    """A conversation of about 600 tokens."""

    def __init__(self, seed=0, tenant=""):
        rng = random.Random(seed)
        self.messages = [{"role": "user", "content": " ".join(rng.choice("bcdfg") + rng.choice("aeiou") for _ in range(300))}]
        self.tenant = tenant

    async def ask(self, running, cache_peer="", *, is_background=False, **fields):
        body = json.dumps({"messages": self.messages, "max_tokens": 4, "temperature": 0, **fields}).encode()
        request = text_request(model="m", http=HttpRequest("/v1/chat/completions", body), owner=self.tenant, cache_peer=cache_peer)
        request = replace(
            request, is_background=is_background, hashes=hash_prompt("".join(str(each["content"]) for each in self.messages).encode())
        )
        return json.loads(b"".join([event.body async for event in run_on(running.runtime, request) if isinstance(event, HttpChunk)]))

    async def turn(self, running, cache_peer="", **fields):
        """Take a turn, and return the share of the prompt that the server did not compute."""
        reply = await self.ask(running, cache_peer, **fields)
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


@pytest.mark.parametrize("is_stream", [False, True])
async def test_an_error_on_a_restored_slot_costs_its_file_and_a_prefill(tmp_path, monkeypatch, stores, is_stream):
    """A draft model that keeps a token of the slot's last prompt fails on the restored conversation."""
    monkeypatch.setattr("roost.worker.engines.llama_server.model.DRAFT_CONTEXT_TOKENS", 0)
    monkeypatch.setattr(slot_calls.SlotCalls, "reset", lambda self, number, _: self.prefill(number, [0], {"cache_prompt": False}))
    async with serving(tmp_path, 'options.draft = "m.gguf"') as running:
        talk = Talk()
        await talk.turn(running)
        await Talk(1).turn(running)
        before = list(stores[0])
        body = json.dumps({"messages": talk.messages, "max_tokens": 4, "stream": is_stream}).encode()
        request = text_request(model="m", http=HttpRequest("/v1/chat/completions", body, is_stream=is_stream))
        completed = [event async for event in run_on(running.runtime, request)][-1]
        assert (completed.completion_tokens, completed.cached_tokens) == (4, 0)
        assert len(before) == 1
        assert before[0] not in list(stores[0])
        assert running.runtime.core.lifecycle.loads == 1


async def test_requests_that_turn_the_cache_off_do_not_end_the_saving_of_others(tmp_path):
    async with serving(tmp_path) as running:
        uncached, other = Talk(1, tenant="a"), Talk(2, tenant="b")
        for _ in range(store.MAX_USELESS_RESTORES + 1):
            await uncached.turn(running, cache_prompt=False)
            await running.runtime.unload("m")
        await other.turn(running)
        await running.runtime.unload("m")
        assert await other.turn(running) > 0.9


def said(role, words, seed):
    return {"role": role, "content": Talk(seed).messages[0]["content"][: 3 * words]}


# The next request after the messages `sent` got the message `answer`. A word is 1 or 2 tokens, and the tiny window has 128.
NEXT_TURNS = {
    "continue": lambda sent, answer: [*sent, answer, said("user", 5, 9)],
    "regenerate": lambda sent, answer: sent,
    "edit the last message": lambda sent, answer: [*sent[:-1], said("user", 30, 9)],
    "edit its end": lambda sent, answer: [*sent[:-1], {"role": "user", "content": sent[-1]["content"][:-12]}],
    "edit an earlier message": lambda sent, answer: [sent[0], said("assistant", 10, 9), sent[2]],
    "remove reasoning": lambda sent, answer: [*sent, {"role": "assistant", "content": answer["content"][-20:]}, said("user", 5, 9)],
}
# Rounding to float16 would let two almost equally likely tokens change places.
UNROUNDED = 'options = { cache_type_k = "f32", cache_type_v = "f32", flash_attn = "off" }'
UNROUNDED_PRESET = f'{PRESET}\nargs = ["-ctk", "f32", "-ctv", "f32", "--flash-attn", "off"%s]'


@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        *(pytest.param(kind, UNROUNDED, id=kind) for kind in TINY_KINDS),
        pytest.param("sliding-window", UNROUNDED_PRESET % "", marks=ENGINES[1].marks, id="preset"),
        pytest.param("sliding-window", UNROUNDED_PRESET % ', "--swa-full"', marks=ENGINES[1].marks, id="preset with full windows"),
    ],
)
@pytest.mark.sweep(1)
async def test_a_restored_turn_equals_a_fresh_prefill(tmp_path, monkeypatch, kind, keys):
    monkeypatch.setattr(store, "MAX_USELESS_RESTORES", 100)
    reused = {}
    async with serving(tmp_path, keys, kind=kind) as running:
        for at, (name, next_turn) in enumerate(NEXT_TURNS.items()):
            talk = Talk(tenant=f"t{at}")
            talk.messages += [said("assistant", 10, 1), said("user", 40, 2)]
            answer = (await talk.ask(running, max_tokens=60))["choices"][0]["message"]
            await running.runtime.unload("m")
            talk.messages = next_turn(talk.messages, answer)
            restored, fresh = [await talk.ask(running, max_tokens=8, logprobs=True, cache_prompt=each) for each in (True, False)]
            ours, theirs = ([one["logprob"] for one in each["choices"][0]["logprobs"]["content"]] for each in (restored, fresh))
            assert restored["choices"][0]["message"] == fresh["choices"][0]["message"], name
            assert ours == pytest.approx(theirs, abs=0.002), name
            reused[name] = restored["timings"]["cache_n"] / restored["usage"]["prompt_tokens"]
    if keys == UNROUNDED:
        assert min(reused[name] for name in ("continue", "regenerate", "edit the last message", "remove reasoning")) > 0.7, reused


async def test_restores_of_mere_prefixes_do_not_end_the_saving_of_a_sliding_window_model(tmp_path):
    async with serving(tmp_path, kind="sliding-window") as running:
        for seed in range(1, 6):
            talk = Talk()
            talk.messages[0]["content"] += " " + Talk(seed).messages[0]["content"]
            assert await talk.turn(running) < 0.1
            await running.runtime.unload("m")
        assert await talk.turn(running) > 0.9


@pytest.fixture
def slow_disk(monkeypatch):
    """Holds up the worker's check of a saved conversation until the event is set."""
    may_copy, is_intact = threading.Event(), SavedConversation.is_intact

    async def held_up(self):
        assert await asyncio.to_thread(may_copy.wait, HANG_TIMEOUT_S)
        return await is_intact(self)

    monkeypatch.setattr(SavedConversation, "is_intact", held_up)
    yield may_copy
    may_copy.set()


async def test_a_copy_that_is_slower_than_the_prefill_is_abandoned(tmp_path, monkeypatch, stores, slow_disk):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        monkeypatch.setattr(store, "MIN_COPY_S", 0.0)
        assert await talk.turn(running) == 0
        slow_disk.set()
        assert stores[-1].reserved_bytes == 0
        assert talk.messages == await undisturbed(running)


async def test_a_conversation_keeps_its_prefill_time_through_restores_with_few_new_tokens(tmp_path, stores):
    async with serving(tmp_path) as running:
        talk, times = Talk(), []
        for _ in range(2):
            await talk.ask(running)
            await running.runtime.unload("m")
            times.append(next(iter(stores[-1])).token_s)
        assert times[0] == times[1] > 0


async def test_the_workers_own_copying_is_not_the_servers_silence(tmp_path, slow_disk):
    async with serving(tmp_path, engine_silence_s=1) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        asyncio.get_running_loop().call_later(5, slow_disk.set)
        assert await talk.turn(running) > 0.9
        assert talk.messages == await undisturbed(running)


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("keys", ["", pytest.param(f"{PRESET}\noptions.check_timeout_s = 2", marks=ENGINES[1].marks, id="preset")])
@pytest.mark.sweep(1)
async def test_a_server_that_waits_for_its_disk_is_not_hung(tmp_path, monkeypatch, keys, is_cancelled):
    """A named pipe makes the server block without using the CPU. It cannot seek in one, so the restore then fails."""
    restore, pipes = slot_calls.SlotCalls.restore, []

    async def from_pipe(self, number, path):
        if pipes:
            return False
        os.mkfifo(pipe := path.with_name("pipe"))
        pipes.append(pipe)
        return await restore(self, number, pipe)

    monkeypatch.setattr(slot_calls.SlotCalls, "restore", from_pipe)
    async with serving(tmp_path, keys, parallel=2, engine_silence_s=1) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        returning = asyncio.create_task(talk.turn(running))
        await eventually(lambda: pipes)
        entry = running.runtime.core.cache.get(Replica("m"))
        await asyncio.sleep(0.5)
        other = asyncio.create_task(Talk(1).turn(running))
        if is_cancelled:
            returning.cancel()
        await asyncio.sleep(4)
        os.close(await asyncio.to_thread(os.open, pipes[0], os.O_WRONLY))
        await other
        await asyncio.wait({returning})
        assert running.runtime.core.cache.get(Replica("m")) is entry
        assert is_cancelled or (returning.result() == 0 and talk.messages == await undisturbed(running))


async def test_saves_that_exceed_the_disk_together_keep_the_newest_conversations(tmp_path, monkeypatch, stores):
    async with serving(tmp_path, parallel=4) as running:
        talks = [Talk(seed) for seed in range(4)]
        for talk in talks:
            await talk.turn(running)
        [server] = stores[-1].servers
        free = store.FREE_BYTES + round(2.5 * server.layout.state_bytes(max(each.tokens for each in server.idle_conversations())))
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free - stores[-1].size_bytes))
        await running.runtime.unload("m")
        assert len(list(stores[-1])) == 2
        assert await talks[3].turn(running) > 0.9
        assert await talks[2].turn(running) > 0.9


async def test_a_large_picture_does_not_hide_the_text_that_two_turns_share(tmp_path):
    pixels = random.Random(0).randbytes(3 * 1024 * 1024)
    bitmap = struct.pack("<2sI4xIIiiHH24x", b"BM", 54 + len(pixels), 54, 40, 1024, 1024, 1, 24) + pixels
    picture = {"type": "image_url", "image_url": {"url": f"data:image/bmp;base64,{base64.b64encode(bitmap).decode()}"}}
    async with serving(tmp_path, f'options.mmproj = "{write_tiny_projector(tmp_path / "mmproj.gguf")}"') as running:
        talk = Talk()
        talk.messages += [said("assistant", 5, 1), {"role": "user", "content": [picture]}]
        await talk.ask(running)
        await running.runtime.unload("m")
        talk.messages[-1] = said("user", 5, 2)
        assert await talk.turn(running) > 0.9


@pytest.mark.parametrize("keys", ENGINES)
async def test_eight_conversations_share_two_slots(tmp_path, keys, stores):
    async with serving(tmp_path, keys, parallel=2) as running:
        talks = [Talk(seed) for seed in range(8)]
        await asyncio.gather(*(talk.turn(running) for talk in talks))
        for _ in range(3):
            assert min(await asyncio.gather(*(talk.turn(running) for talk in talks))) > 0.9
        assert len(list(stores[-1])) <= 8  # a turn replaces the one before it


@pytest.mark.parametrize("kind", ["dense", "hybrid"])
async def test_a_conversation_stays_in_the_report_while_it_moves_between_a_slot_and_a_file(tmp_path, monkeypatch, kind):
    counts, save = [], saving.SlotSaver.save

    async def count_and_save(self, *arguments):
        counts.append(len(running.reporter.state().conversations))
        return await save(self, *arguments)

    async with serving(tmp_path, parallel=2, kind=kind) as running:
        talks = [Talk(seed) for seed in range(5)]
        for talk in talks:
            talk.messages[0]["content"] *= 2
            await talk.turn(running)
        monkeypatch.setattr(saving.SlotSaver, "save", count_and_save)
        for _ in range(2):
            turns = asyncio.gather(*(talk.turn(running) for talk in talks))
            while not turns.done():
                counts.append(len(running.reporter.state().conversations))
                await asyncio.sleep(0.001)
            await turns
        assert min(counts) >= len(talks)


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
                stores[-1].budget_bytes = round(2.5 * stores[-1].size_bytes)
        await running.runtime.unload("m")
        assert stores[-1].size_bytes <= stores[-1].budget_bytes
        assert await talks[3].turn(running) > 0.9
        assert await talks[0].turn(running) < 0.1
        monkeypatch.setattr(store, "SAVED_FOR_S", 0.0)
        await eventually(lambda: stores[-1].size_bytes == 0)


@pytest.mark.parametrize("is_background", [True, False])
async def test_a_batch_that_never_returns_is_soon_no_longer_saved(tmp_path, stores, monkeypatch, is_background):
    monkeypatch.setattr(returns, "MAX_UNRETURNED", 4)
    monkeypatch.setattr(returns, "MAX_BACKGROUND_UNRETURNED", 4)
    async with serving(tmp_path) as running:
        talk = Talk()
        for _ in range(2):
            await talk.turn(running)
        lines = [Talk(seed) for seed in range(1, 13)]
        for line in lines:
            await line.turn(running, is_background=is_background)
        assert len(list(stores[-1])) == 1 + 4
        assert await talk.turn(running) > 0.9
        await lines[-2].turn(running, is_background=is_background)  # it was not saved, but shows that this caller does return
        later = Talk(20)
        await later.turn(running, is_background=is_background)
        await running.runtime.unload("m")
        assert await later.turn(running, is_background=is_background) > 0.9


async def test_background_work_leaves_a_conversation_in_its_slot(tmp_path):
    async with serving(tmp_path, parallel=2, conversation_disk=0) as running:
        talk = Talk()
        await talk.turn(running)
        for seed in range(1, 5):
            await Talk(seed).turn(running, is_background=True)
        assert await talk.turn(running) > 0.9


async def test_a_lack_of_file_descriptors_during_a_restore_costs_a_prefill(tmp_path, monkeypatch):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        monkeypatch.setattr(slot_calls.SlotCalls, "restore_open_file", Mock(side_effect=OSError(24, "Too many open files")))
        assert await talk.turn(running) == 0


def flip_bytes(file, size_bytes):
    os.pwrite(file, b"\x55" * 4096, size_bytes // 2)


@pytest.mark.parametrize("damage", [flip_bytes, lambda file, size_bytes: os.ftruncate(file, size_bytes // 2)], ids=["corrupt", "truncated"])
async def test_a_damaged_file_costs_a_prefill(tmp_path, stores, damage):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        [saved] = stores[-1]
        with open(f"/proc/self/fd/{saved.file}", "r+b") as file:  # noqa: ASYNC230, PTH123
            damage(file.fileno(), saved.size_bytes)
        assert await talk.turn(running) == 0
        assert talk.messages == await undisturbed(running)


@pytest.mark.parametrize("keys", ENGINES)
async def test_a_restore_makes_no_copy(tmp_path, monkeypatch, keys):
    monkeypatch.setattr(slot_calls, "copy_file", lambda *_: False)
    async with serving(tmp_path, keys) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        assert await talk.turn(running) > 0.9


@pytest.mark.skipif(not PROGRAM, reason="needs llama-server")
async def test_a_server_that_cannot_open_the_workers_file_gets_a_copy(tmp_path, monkeypatch):
    def unreachable(_):
        return nullcontext(tmp_path / "missing")

    monkeypatch.setattr("roost.worker.engines.command.engine.lend_through_proc", unreachable)
    async with serving(tmp_path, PRESET) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        assert await talk.turn(running) > 0.9


def kept_files(folder):
    return sorted(path for path in (folder / "files").glob(".conversations-*/*/*") if path.suffix)


@pytest.mark.parametrize("keys", ENGINES)
async def test_a_kept_conversation_outlives_its_worker_in_private_files(tmp_path, keys):
    talk = Talk(tenant="a")
    async with serving(tmp_path, keys, keep_conversations=True) as running:
        await talk.turn(running)
    assert [path.stat().st_mode & 0o077 for path in kept_files(tmp_path)] == [0, 0]
    async with serving(tmp_path, keys, keep_conversations=True) as running:
        assert await Talk(tenant="b").turn(running) == 0
        assert await talk.turn(running) > 0.9
    assert len(kept_files(tmp_path)) == 4  # a turn replaces the one before it


async def test_a_worker_without_the_setting_names_the_folder_of_conversations_that_were_kept(tmp_path):
    async with serving(tmp_path, keep_conversations=True) as running:
        await Talk().turn(running)
    with capture_logs() as logged:
        async with serving(tmp_path):
            assert str(kept_files(tmp_path)[0].parents[1]) in [each.get("folder") for each in logged]


async def test_by_default_no_conversation_outlives_its_worker(tmp_path):
    async with serving(tmp_path) as running:
        await Talk().turn(running)
        await running.runtime.unload("m")
    assert not [path for path in (tmp_path / "files").rglob("*") if path.is_file() and path.stat().st_size > 100_000]


@pytest.mark.parametrize("change", ["no index", "half an index", "half the data", "corrupt data", "expired", "other settings"])
async def test_a_kept_conversation_that_cannot_be_trusted_costs_a_prefill(tmp_path, change):
    talk = Talk()
    async with serving(tmp_path, keep_conversations=True) as running:
        await talk.turn(running)
    index, data = kept_files(tmp_path)
    match change:
        case "no index":
            index.unlink()
        case "half an index":
            os.truncate(index, index.stat().st_size // 2)
        case "half the data":
            os.truncate(data, data.stat().st_size // 2)
        case "corrupt data":
            with data.open("r+b") as file:
                flip_bytes(file.fileno(), data.stat().st_size)
        case "expired":
            os.utime(data, (0, 0))
    async with serving(tmp_path, UNROUNDED if change == "other settings" else "", keep_conversations=True) as running:
        assert await talk.turn(running) == 0
        assert data.exists() == (change == "other settings")


@pytest.mark.skipif(not PROGRAM, reason="needs llama-server")
async def test_another_build_of_a_presets_server_uses_no_kept_conversation(tmp_path, monkeypatch):
    talk = Talk()
    async with serving(tmp_path, PRESET, keep_conversations=True) as running:
        await talk.turn(running)
    monkeypatch.setattr(slot_calls.SlotCalls, "read_build", lambda _: asyncio.sleep(0, "another"))
    async with serving(tmp_path, PRESET, keep_conversations=True) as running:
        assert await talk.turn(running) == 0


async def test_changed_weights_cost_a_prefill(tmp_path):
    async with serving(tmp_path) as running:
        talk = Talk()
        await talk.turn(running)
        await running.runtime.unload("m")
        write_tiny_gguf(tmp_path / "new.gguf", seed=2, trained=2048).replace(tmp_path / "m.gguf")
        assert await talk.turn(running) == 0


def server_pid(running):
    return running.runtime.host.model_of(running.runtime.core.cache.get(Replica("m"))).pid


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
    monkeypatch.setattr(files, "STALE_S", -1.0)
    running, left = files.SlotFolder(tmp_path), tmp_path / ".slots-crashed"
    left.mkdir()
    (left / "half-written").touch()
    assert {files.SlotFolder(tmp_path).path, running.path} >= set(tmp_path.iterdir()) >= {running.path}
    assert running.path.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("has_left", [False, True], ids=["from a slot of a running worker", "handed over at a shutdown"])
async def test_a_conversation_moves_to_another_worker(tmp_path, stores, has_left):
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
                    assert await talk.turn(second, "w1", is_background=True) > 0.9
                    assert [saved.use.is_background for saved in stores[0] if saved.conversation.owner.tenant == ""][-1]
            if has_left:
                assert await talk.turn(second, "w1") > 0.9
            assert talk.messages == await undisturbed(second)
    finally:
        await asyncio.to_thread(cluster.stop)


async def test_a_peer_that_trickles_is_given_no_longer_than_the_prefill(tmp_path, monkeypatch, stores):
    async def trickle(self, saved):
        yield transfer.Part(conversation=transfer._to_wire(saved.conversation), size_bytes=10**8, token_s=saved.token_s)
        while True:
            await asyncio.sleep(0.05)
            yield transfer.Part(piece=b"x")

    cluster, talk = LocalCluster(tmp_path), Talk()
    try:
        await asyncio.to_thread(cluster.start_coordinator)
        link = {"coordinator_host": "127.0.0.1", "coordinator_port": cluster.port}
        async with serving(tmp_path / "2", node_id="w2", **link) as second, serving(tmp_path / "1", node_id="w1", **link) as first:
            await asyncio.to_thread(cluster.await_live, 2)
            await talk.turn(first)
            with monkeypatch.context() as patch:
                patch.setattr(store, "MIN_COPY_S", 1.0)
                patch.setattr(transfer.ConversationTransfer, "_parts", trickle)
                assert await talk.turn(second, "w1") == 0
            assert stores[0].reserved_bytes == 0
            assert talk.messages == await undisturbed(second)
    finally:
        await asyncio.to_thread(cluster.stop)
