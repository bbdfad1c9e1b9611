"""LoRA adapters on the real llama.cpp server, with a tiny random model and random adapters."""

import asyncio
import json
from contextlib import aclosing

import pytest
from engine_subjects import needs_xllamacpp
from one_call import Token, run_on, text_request
from server_worker import eventually, ready, worker_with
from stub_hub import stub_hub
from tiny_adapters import write_adapters
from tiny_gguf import write_tiny_gguf

from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import InvalidField, ModelInUse, ModelLoadFailed, NotServedHere, UnknownModel
from roost.cluster.models.tiers import StorageTier
from roost.cluster.replica import Replica
from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.adapters import files
from roost.worker.requests.generation import StartedEvent

pytestmark = [needs_xllamacpp, pytest.mark.slow]
PROMPT = "hello world and all the rest"
MESSAGES = [{"role": "user", "content": PROMPT}]


def entry(name, source):
    return f'[models.{name}]\nbase = "base"\nsource = "{source}"\n'


def catalogue(folder, names, more=""):
    """Write a base model and one adapter per name, and return their entries."""
    base = write_tiny_gguf(folder / "base.gguf")
    write_adapters(base, [folder / f"{name}.gguf" for name in names])
    adapters = "".join(entry(name, folder / f"{name}.gguf") for name in names)
    return f'[models.base]\nsource = "{base}"\nlimits = {{ context_tokens = 256, parallel = 2 }}\n{more}\n{adapters}'


def serving(folder, text):
    return worker_with(folder, text, memory="1GB", slots=4, queue_capacity=128)


async def complete(running, model, **fields):
    request = text_request(**{"model": model, "prompt": "" if "chat" in fields else PROMPT, "max_tokens": 10, **fields})
    return "".join([event.text async for event in run_on(running.runtime, request) if isinstance(event, Token)])


async def post(running, model, path, **fields):
    request = text_request(model=model, prompt="", http=HttpRequest(path, json.dumps({"temperature": 0, **fields}).encode()))
    return json.loads(b"".join([event.body async for event in run_on(running.runtime, request) if isinstance(event, HttpChunk)]))


async def every_route(running, model):
    """Return the model's text on each route that generates. The gateway sends a Responses request as a chat."""
    chat = await post(running, model, "/v1/chat/completions", messages=MESSAGES, max_tokens=10)
    completion = await post(running, model, "/v1/completions", prompt=PROMPT, max_tokens=10)
    assert chat["model"] == completion["model"] == model
    return (
        await complete(running, model),
        await complete(running, model, chat=Chat((ChatMessage("user", PROMPT),))),
        chat["choices"][0]["message"]["content"],
        completion["choices"][0]["text"],
    )


def loaded_adapters(running):
    return {name for name, stored in running.reporter.state().stored.items() if stored.tier is StorageTier.READY}


async def reload(running, folder, text):
    (folder / "models.toml").write_text(text)
    await running.reload()


async def test_20_adapters_each_give_their_own_text_and_the_base_never_gives_an_adapters(tmp_path):
    names = [f"a{number}" for number in range(20)]
    text = catalogue(tmp_path, names)
    async with serving(tmp_path, text.partition("[models.a0]")[0]) as running:
        plain = await every_route(running, "base")
        embedding = (await post(running, "base", "/v1/embeddings", input=PROMPT))["data"][0]["embedding"]
        plain_bytes = running.reporter.state().memory_used_bytes
    async with serving(tmp_path, text) as running:
        own = {}
        for name in names:
            own[name] = await every_route(running, name)
            assert await every_route(running, "base") == plain
        for route in zip(plain, *own.values(), strict=True):
            assert len(set(route)) == 21
        own["base"] = plain
        mixed = [each for name in names for each in (name, "base")]
        assert await asyncio.gather(*(complete(running, name) for name in mixed)) == [own[name][0] for name in mixed]
        await asyncio.gather(complete(running, "a0"), complete(running, "a1"))
        assert (await post(running, "base", "/v1/embeddings", input=PROMPT))["data"][0]["embedding"] == pytest.approx(embedding, abs=1e-4)
        assert (running.runtime.core.lifecycle.loads, ready(running), loaded_adapters(running)) == (1, {"base"}, set(names))
        assert running.reporter.state().memory_used_bytes == plain_bytes + 20 * (tmp_path / "a0.gguf").stat().st_size
        await running.runtime.unload("base")
        assert not loaded_adapters(running)


async def test_requests_that_could_reach_the_wrong_weights_are_rejected(tmp_path):
    async with serving(tmp_path, catalogue(tmp_path, ["a"])) as running:
        for model, path, fields, field in (
            ("base", "/v1/completions", {"prompt": PROMPT, "lora": [{"id": 0, "scale": 1}]}, "lora"),
            ("a", "/v1/embeddings", {"input": PROMPT}, "model"),
        ):
            with pytest.raises(InvalidField) as raised:
                await post(running, model, path, **fields)
            assert raised.value.field == field
        for model in ("a", "base"):
            with pytest.raises(NotServedHere):
                await post(running, model, "/v1/messages", messages=MESSAGES, max_tokens=2)


async def test_each_adapter_has_a_fingerprint_of_its_own(tmp_path):
    async with serving(tmp_path, catalogue(tmp_path, ["a", "b"])) as running:
        found = set()
        for name in ("base", "a", "b", "a"):
            events = run_on(running.runtime, text_request(model=name, prompt=PROMPT, max_tokens=1))
            found |= {event.fingerprint async for event in events if isinstance(event, StartedEvent)}
        assert len(found) == 3


async def test_an_adapter_added_by_a_reload_restarts_a_pinned_base_and_loses_no_request(tmp_path):
    text = catalogue(tmp_path, ["new"])
    async with serving(tmp_path, text.partition("[models.new]")[0]) as running:
        await running.runtime.load("base", is_pinned=True)
        plain = await complete(running, "base", max_tokens=40)
        await reload(running, tmp_path, text)
        async with aclosing(run_on(running.runtime, text_request(model="base", prompt=PROMPT, max_tokens=40))) as events:
            begun = await anext(event async for event in events if isinstance(event, Token))
            others = asyncio.gather(*(complete(running, name, max_tokens=40) for name in ("new", "base") * 3))
            await eventually(lambda: running.runtime.core.cache.get(Replica("base")).is_outdated)
            assert begun.text + "".join([event.text async for event in events if isinstance(event, Token)]) == plain
        texts = await others
        assert texts == [texts[0], plain] * 3
        assert texts[0] != plain
        assert (running.runtime.core.lifecycle.loads, running.reporter.state().models["base"].is_pinned) == (2, True)


async def test_a_reload_picks_up_new_weights_in_the_same_file(tmp_path):
    text = catalogue(tmp_path, ["a"])
    async with serving(tmp_path, text) as running:
        before = await complete(running, "a")
        write_adapters(tmp_path / "base.gguf", [tmp_path / "a.gguf"], seed=2)
        await reload(running, tmp_path, text)
        assert await complete(running, "a") != before


async def test_more_adapters_than_the_limit_take_turns(tmp_path):
    async with serving(tmp_path, catalogue(tmp_path, ["a", "b", "c"], "options.max_adapters = 2")) as running:
        texts = await asyncio.gather(*(complete(running, name) for name in "abcabc"))
        assert (texts[:3], len(set(texts)), len(loaded_adapters(running))) == (texts[3:], 3, 2)


async def test_an_adapter_is_loaded_and_unloaded_by_name(tmp_path):
    text = catalogue(tmp_path, ["a", "b"])
    async with serving(tmp_path, text.partition("[models.b]")[0]) as running:
        await running.runtime.load("a")
        await reload(running, tmp_path, text)
        await running.runtime.load("b")
        assert (ready(running), loaded_adapters(running)) == ({"base"}, {"a", "b"})
        async with aclosing(run_on(running.runtime, text_request(model="a", prompt=PROMPT))) as events:
            await anext(events)
            with pytest.raises(ModelInUse):
                await running.runtime.unload("a")
        assert (await running.runtime.unload("a"), await running.runtime.unload("a")) == (True, False)
        assert (ready(running), loaded_adapters(running)) == ({"base"}, {"b"})
        await complete(running, "a")
        assert loaded_adapters(running) == {"a", "b"}


async def test_broken_adapters_load_nothing_and_leave_the_base_and_other_adapters_working(tmp_path):
    text, base = catalogue(tmp_path, ["good"]), tmp_path / "base.gguf"
    write_adapters(base, [tmp_path / "wide.gguf"], widen=8)
    write_adapters(base, [tmp_path / "foreign.gguf"], architecture="gemma3")
    write_adapters(write_tiny_gguf(tmp_path / "whole.gguf", blocks=3), [tmp_path / "deep.gguf"])
    (tmp_path / "cut.gguf").write_bytes((tmp_path / "good.gguf").read_bytes()[:-100])
    (tmp_path / "text.gguf").write_text("not a model")
    broken = ("wide", "foreign", "deep", "whole", "cut", "text", "missing")
    async with serving(tmp_path, text + "".join(entry(name, tmp_path / f"{name}.gguf") for name in broken)) as running:
        for name in broken:
            with pytest.raises(ModelLoadFailed) as raised:
                await complete(running, name)
            assert raised.value.name == name
        assert not ready(running)
        assert await complete(running, "good") != await complete(running, "base")
        assert (loaded_adapters(running), set(running.runtime.core.failures.snapshot)) == ({"good"}, set(broken))


async def test_an_adapter_that_only_llama_cpp_rejects_does_not_stop_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "why_mismatched", lambda *_: "")
    text = catalogue(tmp_path, ["good", "bad"])
    write_adapters(tmp_path / "base.gguf", [tmp_path / "bad.gguf"], widen=8)
    async with serving(tmp_path, text) as running:
        assert await complete(running, "good") != await complete(running, "base")
        with pytest.raises(ModelLoadFailed) as raised:
            await complete(running, "bad")
        assert (raised.value.name, loaded_adapters(running)) == ("bad", {"good"})


async def test_an_adapter_is_downloaded_before_its_base_takes_any_memory(tmp_path):
    text = catalogue(tmp_path, ["local"])
    with stub_hub() as hub:
        hub.files["/remote.gguf"] = (tmp_path / "local.gguf").read_bytes()
        async with serving(tmp_path, text + entry("remote", f"{hub.address}/remote.gguf")) as running:
            async with aclosing(run_on(running.runtime, text_request(model="remote", prompt=PROMPT, max_tokens=10))) as events:
                await anext(events)
                state = running.reporter.state()
                assert (state.stored["remote"].tier, state.memory_used_bytes, dict(state.models)) == (StorageTier.FETCHING, 0, {})
                remote = "".join([event.text async for event in events if isinstance(event, Token)])
            assert remote == await complete(running, "local")


async def test_an_adapter_and_its_base_are_both_downloaded_for_one_request(tmp_path):
    text = catalogue(tmp_path, ["local"])
    with stub_hub() as hub:
        hub.files.update({f"/{name}": (tmp_path / name).read_bytes() for name in ("base.gguf", "local.gguf")})
        async with serving(
            tmp_path, text.replace(f"{tmp_path}/", f"{hub.address}/") + entry("gone", f"{hub.address}/gone.gguf")
        ) as running:
            assert await complete(running, "local") != await complete(running, "base")
            with pytest.raises(ModelLoadFailed) as raised:
                await complete(running, "gone")
            assert (raised.value.name, ready(running), loaded_adapters(running)) == ("gone", {"base"}, {"local"})


async def test_a_reload_that_removes_an_adapter_leaves_the_base_running(tmp_path):
    text = catalogue(tmp_path, ["a", "b"])
    async with serving(tmp_path, text) as running:
        before = await complete(running, "a")
        await reload(running, tmp_path, text.partition("[models.b]")[0])
        with pytest.raises(UnknownModel):
            await complete(running, "b")
        assert (await complete(running, "a"), running.runtime.core.lifecycle.loads, loaded_adapters(running)) == (before, 1, {"a"})
