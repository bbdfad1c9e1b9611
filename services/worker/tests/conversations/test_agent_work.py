"""Agents' forks, rewinds and cancels on a real llama.cpp server compute no token twice, and change no answer."""

import asyncio
import json
import os
import random

import pytest
from engine_subjects import needs_xllamacpp
from hang_timeout import HANG_TIMEOUT_S
from one_call import run_on, text_request
from server_worker import worker_with
from tiny_gguf import TINY_KINDS

from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import InvalidField
from roost.cluster.replica import Replica
from roost.relay.routes import HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.worker.conversations import store
from roost.worker.core.memory import resizer
from roost.worker.engines.slots import saving
from roost.worker.recipes import options

pytestmark = [needs_xllamacpp, pytest.mark.slow]
KINDS = ["dense", "sliding-window", "hybrid"]
STEPS = int(os.environ.get("ROOST_TEST_AGENT_STEPS", "12"))
# Rounding to float16 would let two almost equally likely tokens change places.
EXACT = 'options = { flash_attn = "off", cache_type_k = "f32", cache_type_v = "f32" }'


@pytest.fixture(autouse=True)
def saves_although_the_prefill_is_quick(monkeypatch):
    monkeypatch.setattr(saving, "SAVE_MULTIPLE", 0.0)
    monkeypatch.setattr(store, "MIN_COPY_S", HANG_TIMEOUT_S)
    monkeypatch.setattr(saving, "MIN_COPY_S", HANG_TIMEOUT_S)


def serving(folder, kind):
    path = TINY_KINDS[kind](folder / "m.gguf", only_words=True, trained=16_384)
    return worker_with(folder, f'[models.m]\nsource = "path:{path}"\nlimits.context_tokens = 16384\n{EXACT}\n', memory="2GB", threads=1)


def said(role, words, seed):
    rng = random.Random(seed)
    return {"role": role, "content": " ".join(rng.choice("bcdfg") + rng.choice("aeiou") for _ in range(words))}


SYSTEM = said("system", 1400, 0)


async def ask(running, messages, tenant="", **fields):
    """Return the text of a greedy answer, and its usage."""
    body = json.dumps({"messages": messages, "max_tokens": 4, "temperature": 0, **fields}).encode()
    http = HttpRequest("/v1/chat/completions", body, is_stream="stream" in fields)
    events = [each async for each in run_on(running.runtime, text_request(model="m", http=http, owner=tenant or "t"))]
    reply = b"".join(each.body for each in events if isinstance(each, HttpChunk))
    if "stream" in fields:
        timings = [data for _, data in split_events(reply) if data is not None][-1]["timings"]
        assert timings["cache_n"] == events[-1].cached_tokens
        return None, events[-1]
    response = json.loads(reply)
    assert response["usage"]["prompt_tokens_details"]["cached_tokens"] == events[-1].cached_tokens
    return response["choices"][0]["message"]["content"], events[-1]


def computed(usage):
    return usage.prompt_tokens - usage.cached_tokens


async def cancel_after(running, tokens, messages, tenant=""):
    """Cancel a request once a busy slot has `tokens`. Its response is long, so it is still running even if its prefill has ended."""
    request = asyncio.create_task(ask(running, messages, tenant, max_tokens=8000, ignore_eos=True))
    while not request.done():
        await asyncio.sleep(0.01)
        for server in list(running.runtime.host.model_of(entry)._store.servers) if (entry := ready_entry(running)) else ():
            if any(each.is_busy and each.tokens >= tokens for each in (await server.calls.list_slots()).values()):
                request.cancel()
    assert request.cancelled()


def ready_entry(running):
    return running.runtime.core.cache.get(Replica("m")) if "m" in running.reporter.state().ready_models else None


@pytest.mark.parametrize("kind", KINDS)
async def test_parallel_and_later_agents_compute_their_system_prompt_once(tmp_path, kind):
    async with serving(tmp_path, kind) as running:
        tasks = [[SYSTEM, said("user", 20, seed)] for seed in range(1, 6)]
        answers = await asyncio.gather(*(ask(running, each, **({"stream": True} if at % 2 else {})) for at, each in enumerate(tasks[:4])))
        await running.runtime.unload("m")
        answers.append(await ask(running, tasks[4]))
        first, *others = sorted((computed(usage) for _, usage in answers), reverse=True)
        assert first > 1400
        assert max(others) < 100
        assert answers[4][0] == (await ask(running, tasks[4], cache_prompt=False))[0]
        assert (await ask(running, tasks[4], "other", stream=True))[1].cached_tokens == 0


async def test_a_retry_goes_on_from_a_cancelled_prefill_in_a_slot_that_was_another_tenants(tmp_path):
    async with serving(tmp_path, "dense") as running:
        parents = [[said("user", 300, seed)] for seed in range(4)]
        for parent in parents:
            await ask(running, parent, "other")
        messages = [said("user", 2000, 9)]
        await cancel_after(running, 1000, messages)
        assert (await ask(running, messages))[1].cached_tokens >= 1000
        for parent in parents:
            assert computed((await ask(running, parent, "other"))[1]) < 10


async def test_grpc_chats_share_their_system_prompt_too(tmp_path):
    async def ask_over_grpc(seed):
        chat = Chat(tuple(ChatMessage(each["role"], each["content"]) for each in (SYSTEM, said("user", 20, seed))))
        return [each async for each in run_on(running.runtime, text_request(model="m", chat=chat, max_tokens=4))][-1]

    async with serving(tmp_path, "hybrid") as running:
        first, *others = sorted(map(computed, await asyncio.gather(*map(ask_over_grpc, range(3)))), reverse=True)
        assert first > 1400
        assert max(others) < 100


@pytest.mark.parametrize(("restart_s", "loads"), [(0.0, 2), (1e6, 1)])
async def test_agents_that_evict_each_other_get_a_larger_cache_unless_a_restart_is_slow(tmp_path, monkeypatch, restart_s, loads):
    monkeypatch.setattr(options, "MAX_START_TOKENS", 6144)
    path = TINY_KINDS["dense"](tmp_path / "m.gguf", only_words=True, trained=16_384)
    async with worker_with(tmp_path, f'[models.m]\nsource = "path:{path}"\n', memory="2GB", threads=1) as running:
        monkeypatch.setattr(running.runtime.core.resizer, "_restart_s", lambda _: restart_s)
        chats = [[said("user", 10, seed), said("assistant", 3300, seed + 2)] for seed in range(2)]
        for turn in range(3):
            for chat in chats:
                chat.append(said("user", 10, turn))
                text, usage = await ask(running, chat)
                chat.append({"role": "assistant", "content": text})
                assert turn == 0 or computed(usage) < 100
        assert running.runtime.core.lifecycle.loads == loads


async def test_agents_that_start_together_and_cannot_fit_get_a_larger_cache_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(options, "MAX_START_TOKENS", 4096)
    monkeypatch.setattr(resizer, "CROWDED_RESTARTS", 10**9)
    path = TINY_KINDS["dense"](tmp_path / "m.gguf", only_words=True, trained=16_384)
    async with worker_with(tmp_path, f'[models.m]\nsource = "path:{path}"\n', memory="2GB", threads=1) as running:
        await ask(running, [said("user", 1, 0)])
        answers = await asyncio.gather(*(ask(running, [said("system", 2100, 0), said("user", 20, seed)]) for seed in range(4)))
        assert sum(computed(usage) for _, usage in answers) < 2500
        assert running.runtime.core.lifecycle.loads >= 2


@pytest.mark.parametrize("kind", KINDS[1:])
async def test_a_model_with_checkpoints_rewinds_to_near_any_message(tmp_path, kind):
    async with serving(tmp_path, kind) as running:
        messages = [said("system", 50, 0)]
        for turn in range(6):
            messages.append(said("user", 400, turn + 1))
            messages.append({"role": "assistant", "content": (await ask(running, messages))[0]})
        _, usage = await ask(running, [*messages[:9], said("user", 5, 99)])
        assert usage.cached_tokens > usage.prompt_tokens / 2


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.sweep(1)
async def test_random_agent_work_gives_the_answers_of_a_fresh_prefill_and_keeps_tenants_apart(tmp_path, kind):
    rng, chats, checked = random.Random(kind), {"a": [], "b": []}, []

    async def step(tenant, messages):
        is_first = not chats[tenant]
        messages = [*messages, said("user", rng.choice([5, 150]), rng.random())]
        text, usage = await ask(running, messages, tenant)
        assert not (is_first and usage.cached_tokens)
        chats[tenant].append([*messages, {"role": "assistant", "content": text}])
        checked.append((messages, text))

    async with serving(tmp_path, kind) as running:
        for _ in range(STEPS):
            tenant = rng.choice("ab")
            chat = rng.choice(chats[tenant] or [[SYSTEM]])
            match rng.choice(["turn", "fork", "rewind", "cancel", "swap"]) if chats[tenant] else "turn":
                case "turn":
                    await step(tenant, chat)
                case "fork":
                    await asyncio.gather(*(step(tenant, chat) for _ in range(3)))
                case "rewind":
                    await step(tenant, chat[: 1 + 2 * rng.randrange(len(chat) // 2)])
                case "cancel":
                    await cancel_after(running, 1, [*chat, said("user", 600, rng.random())], tenant)
                case "swap":
                    await running.runtime.unload("m")
        for messages, text in checked if STEPS > 12 else checked[-3:]:
            assert text == (await ask(running, messages, "fresh", cache_prompt=False))[0]


@pytest.mark.parametrize("api", ["completions", "chat", "messages", "responses"])
async def test_a_prompt_that_no_tokenizer_could_fit_is_rejected_without_a_load(tmp_path, api):
    path, text = TINY_KINDS["dense"](tmp_path / "m.gguf", only_words=True), "word " * 40_000
    request = text_request("m", Chat((ChatMessage("user", text),)) if api == "chat" else text)
    if api == "messages":
        body = json.dumps({"messages": [{"role": "user", "content": [{"type": "text", "text": text}]}], "max_tokens": 4}).encode()
        request = text_request("m", http=HttpRequest("/v1/messages", body))
    elif api == "responses":
        turns = [{"role": role, "content": said} for role, said in (("user", text), ("assistant", "Yes."), ("user", "Go on."))]
        request = text_request("m", http=HttpRequest("/v1/responses", json.dumps({"input": turns}).encode()))
    async with worker_with(tmp_path, f'[models.m]\nsource = "path:{path}"\nlimits.context_tokens = 512\n', memory="2GB") as running:
        with pytest.raises(InvalidField, match="context"):
            await anext(run_on(running.runtime, request))
        assert running.runtime.core.lifecycle.loads == 0
