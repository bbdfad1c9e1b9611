"""An exact model gives a request the same text, whatever ran before it, and on another worker after a failover."""

import asyncio
import json
from dataclasses import replace

import pytest
from engine_subjects import SETTINGS, events_of, llama_server_engine, needs_xllamacpp, resume_from, text_in, tokens_in
from tiny_gguf import write_tiny_gguf

from roost.cluster.catalogue import parse_catalogue
from roost.cluster.chat import Chat, ChatMessage
from roost.relay.routes import HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.worker.engines.interface import PrefillDone, Resume
from roost.worker.engines.upstream.request_body import UpstreamBody

pytestmark = [needs_xllamacpp, pytest.mark.slow]
PROMPT = "the cat sat " * 30
PROMPTS = (PROMPT, Chat((ChatMessage("user", PROMPT),)))


@pytest.fixture
def spec(tmp_path):
    entry = (
        f'[models.m]\nsource = "path:{write_tiny_gguf(tmp_path / "m.gguf", only_words=True)}"\nexact = true\nlimits.context_tokens = 512'
    )
    return parse_catalogue(entry, "models.toml").get("m")


@pytest.fixture
async def engine(tmp_path):
    engine = llama_server_engine(tmp_path)
    yield engine
    await engine.close()


def why_approximate(events):
    [why] = [event.approximate_because for event in events if isinstance(event, PrefillDone)]
    return why


async def test_another_process_resumes_with_the_same_tokens(engine, spec):
    first, second = await asyncio.gather(engine.load(spec), engine.load(spec))
    for prompt in PROMPTS:
        for settings in (*SETTINGS.values(), replace(SETTINGS["sampled"], seed=2**32 - 1)):
            sampling = replace(settings, prefers_rerun=True, logprobs=1 if isinstance(prompt, str) else None)
            tokens = tokens_in(await events_of(first, prompt, sampling))
            for cut in (1, 9, len(tokens)):
                rest = await events_of(second, prompt, sampling, resume_from(tokens[:cut], first.fingerprint))
                assert (tokens_in(rest), why_approximate(rest)) == (tokens[cut:], "")


async def test_a_resume_is_not_called_exact_on_other_settings_or_if_the_rerun_differs(engine, spec):
    first, second = await asyncio.gather(engine.load(spec), engine.load(replace(spec, options={"batch_tokens": 16})))
    sampling = replace(SETTINGS["sampled"], prefers_rerun=True)
    for prompt in PROMPTS:
        events = await events_of(first, prompt, sampling)
        resume = resume_from(tokens_in(events)[:5], first.fingerprint)
        assert "batch_tokens" in why_approximate(await events_of(second, prompt, sampling, resume))
        differing = await events_of(first, prompt, replace(sampling, seed=8), resume)
        assert why_approximate(differing)
        assert text_in(differing)


async def test_the_numbers_of_a_model_with_a_window_depend_neither_on_its_context_nor_on_its_mode(engine, spec, tmp_path):
    file = write_tiny_gguf(tmp_path / "window.gguf", window=64, trained=16384, only_words=True)
    chat = Chat(tuple(ChatMessage(("user", "assistant")[turn % 2], PROMPT + "the " * turn) for turn in range(13)))
    found = []
    for changes in ({"context_tokens": 4096}, {"context_tokens": 12288}, {"context_tokens": 4096, "embeds": False}):
        model = await engine.load(replace(spec, source=f"path:{file}", **changes))
        found.append(tokens_in(await events_of(model, chat, replace(SETTINGS["greedy"], logprobs=1))))
    assert found[0] == found[1] == found[2]


async def forwarded(model, spec, path, fields, generation_id, resume=None):
    body = json.dumps({"model": "m", "max_tokens": 24, "stream": True, "temperature": 1.5, **fields}).encode()
    request = UpstreamBody(HttpRequest(path, body, is_stream=True, can_continue=True), "m", spec, generation_id=generation_id)
    events = [event async for event in model.forward(request, "id", resume)]
    assert (why_approximate(events), events[-1].reuse.reused) == ("", 0)
    stream = split_events(b"".join(event.body for event in events if isinstance(event, HttpChunk)))
    choices = [choice for _, data in stream if data for choice in data["choices"]]
    return "".join(choice.get("text") or choice.get("delta", {}).get("content") or "" for choice in choices)


@pytest.mark.parametrize(
    ("path", "fields"),
    [("/v1/completions", {"prompt": PROMPT}), ("/v1/chat/completions", {"messages": [{"role": "user", "content": PROMPT}]})],
)
async def test_a_forwarded_request_without_a_seed_is_repeated_after_a_failover_but_differs_from_the_next(engine, spec, path, fields):
    model = await engine.load(spec)
    text = await forwarded(model, spec, path, fields, b"a" * 16)
    assert await forwarded(model, spec, path, fields, b"a" * 16, Resume(4, text=text[:10], fingerprint=model.fingerprint)) == text
    assert await forwarded(model, spec, path, fields | {"cache_prompt": True}, b"b" * 16) != text
