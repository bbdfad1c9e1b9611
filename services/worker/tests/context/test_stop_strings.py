"""A stop string that never matches changes nothing in a response, although llama.cpp withholds text that could begin one."""

from contextlib import asynccontextmanager

import pytest
from engine_subjects import needs_xllamacpp
from forced_pauses import pause_every
from installed_servers import plain_llama
from llama_requests import (
    CHAT,
    COMPLETIONS,
    NATIVE,
    ON_PRESET,
    WORDS_GRAMMAR,
    endings_of,
    events_named,
    post,
    prompt_fields,
    serving,
    text_of,
    words,
)
from scripted_gguf import QWEN_TEMPLATE, WRITE_TOOL, call_pieces, unique_words, write_reciter
from server_worker import worker_with
from structlog.testing import capture_logs
from tiny_gguf import TINY_KINDS

from roost.cluster.errors import NotServedHere
from roost.relay.deltas import joined_message
from roost.worker.kvcache import admission

pytestmark = [needs_xllamacpp, pytest.mark.slow]
PATHS = (CHAT, COMPLETIONS, NATIVE)
GREEDY, SEEDED = {"temperature": 0}, {"temperature": 1.0, "seed": 7}
LOGPROBS = {CHAT: {"logprobs": True}, COMPLETIONS: {"logprobs": 1}, NATIVE: {"n_probs": 1}}


@asynccontextmanager
async def serving_by_url(folder, path, *args):
    flags = ("--alias", "m", "--threads", "1", "-fa", "off", "-ctk", "f32", "-ctv", "f32", *args)
    with plain_llama(folder, path, *flags) as server:
        async with worker_with(folder, f'[models.m]\nengine = "openai"\nsource = "{server.url}/v1#m"\n') as running:
            yield running


def serving_words(folder, where, *args):
    if where == "url":
        return serving_by_url(folder, TINY_KINDS["dense"](folder / "m.gguf", only_words=True, trained=4096), *args)
    return serving(folder, keys=where)


def serving_pieces(folder, where, pieces):
    path = write_reciter(folder / "m.gguf", QWEN_TEMPLATE, pieces, trained=4096)
    if where == "url":
        return serving_by_url(folder, path)
    return worker_with(folder, f'[models.m]\nsource = "path:{path}"\n', memory="2GB", threads=1)


SERVERS = [pytest.param("", id="bundled"), "url"]
PRESET = pytest.param(ON_PRESET.values[1], marks=ON_PRESET.marks, id="preset")


def seen_in(response):
    """Return what a client gets from a response, however that is divided into events."""
    results, counted = response
    choices = [choice for result in results for choice in result.get("choices", [result])]
    entries = [(choice.get("logprobs") or {}).get("content") or choice.get("completion_probabilities") or () for choice in choices]
    message = joined_message(choice.get("delta") or choice.get("message") or {} for choice in choices)
    return {
        "text": text_of(results),
        "role": message.get("role"),
        "reasoning": message.get("reasoning_content"),
        "calls": [call["function"] for call in message.get("tool_calls", ())],
        "logprobs": [entry["id"] for each in entries for entry in each],
        "token_ids": [token for result in results for token in result.get("tokens", ())],
        "endings": endings_of(results) or results[-1]["stop_type"],
        "prompt": results[-1].get("prompt"),
        "ids": len({result.get("id") for result in results}),
        "counts": (counted.prompt_tokens, counted.completion_tokens),
    }


@pytest.mark.parametrize("where", [*SERVERS, PRESET])
async def test_a_stream_keeps_last_text_that_could_begin_a_stop_string(tmp_path, where):
    samplings = [GREEDY, SEEDED, {"temperature": 1.0, "top_k": 1}, {**GREEDY, "grammar": WORDS_GRAMMAR}]
    found, expected = {}, {}
    async with serving_words(tmp_path, where) as running:
        for path in PATHS:
            for sampling in samplings:
                for limit in (1, 20):
                    fields = {**prompt_fields(path, words(20)), **sampling, **LOGPROBS[path], "max_tokens": limit, "stream": True}
                    case = f"{path} {sampling} {limit}"
                    expected[case] = seen_in(await post(running, path, **fields, ignore_eos=True))
                    stop = [expected[case]["text"][-5:] + "!"]
                    with capture_logs() as logs:
                        found[case] = seen_in(await post(running, path, **fields, ignore_eos=True, stop=stop))
                    found[case]["pauses"], expected[case]["pauses"] = len(events_named(logs, "response_paused")), 0
    assert found == expected


@pytest.mark.parametrize("where", SERVERS)
@pytest.mark.parametrize("path", [COMPLETIONS, NATIVE])
async def test_a_seeded_stream_is_the_same_if_text_was_also_withheld_in_its_middle(tmp_path, where, path):
    fields = {"prompt": words(20), **SEEDED, "temperature": 5, "max_tokens": 30, "ignore_eos": True, "stream": True}
    async with serving_words(tmp_path, where) as running:
        expected = seen_in(await post(running, path, **fields))
        stop = [expected["text"][9:15] + "!", expected["text"][-15:] + "!"]
        assert seen_in(await post(running, path, **fields, stop=stop)) == expected


async def test_a_stream_that_fills_the_context_keeps_last_text_that_could_begin_a_stop_string(tmp_path):
    async with serving(tmp_path, trained=256) as running:
        for sampling in (GREEDY, {"top_k": 1}):
            fields = {"prompt": words(230), **sampling, "ignore_eos": True, "stream": True}
            expected = seen_in(await post(running, COMPLETIONS, **fields))
            assert seen_in(await post(running, COMPLETIONS, **fields, stop=[expected["text"][-5:] + "!"])) == expected


async def test_a_servers_own_limit_and_seed_hold_for_a_stream_with_stop_strings(tmp_path):
    async with serving_words(tmp_path, "url", "--n-predict", "20", "--seed", "3", "--temp", "5") as running:
        for path in PATHS:
            fields = {**prompt_fields(path, words(20)), "ignore_eos": True, "stream": True}
            expected = seen_in(await post(running, path, **fields))
            assert seen_in(await post(running, path, **fields, stop=[expected["text"][-8:] + "!"])) == expected


async def test_a_response_that_is_not_streamed_and_cannot_be_continued_keeps_its_last_text(tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "SHORT_TOKENS", 0)
    async with serving(tmp_path) as running:
        for path in PATHS:
            fields = {**prompt_fields(path, words(20)), **GREEDY, "grammar": WORDS_GRAMMAR, "max_tokens": 20, "ignore_eos": True}
            expected = seen_in(await post(running, path, **fields))
            assert seen_in(await post(running, path, **fields, stop=[expected["text"][-5:] + "!"])) == expected


@pytest.mark.parametrize("sampling", [GREEDY, SEEDED], ids=["continued", "rerun"])
async def test_text_that_is_withheld_at_a_pause_is_neither_lost_nor_repeated(tmp_path, monkeypatch, sampling):
    requests = [(path, {"stream": True, **LOGPROBS[path]}) for path in (COMPLETIONS, NATIVE)]
    requests += [(path, {}) for path in PATHS]
    requests = [(path, {**prompt_fields(path, words(50)), **sampling, "max_tokens": 90, **more}) for path, more in requests]
    async with serving(tmp_path) as running:
        wholes = [seen_in(await post(running, path, **fields, ignore_eos=True)) for path, fields in requests]
        pause_every(monkeypatch, 40, is_forced=True)
        for (path, fields), expected in zip(requests, wholes, strict=True):
            stop = [expected["text"][3 * 30 : 3 * 44] + "!", expected["text"][-5:] + "!"]
            found = seen_in(await post(running, path, **fields, ignore_eos=True, stop=stop))
            if fields.get("stream"):  # it ends with the prompt of its last continuation
                found["prompt"] = expected["prompt"]
            assert found == expected, (path, fields)


@pytest.mark.parametrize("where", SERVERS)
async def test_a_chat_that_is_cut_at_any_token_keeps_its_reasoning_text_and_tool_call(tmp_path, monkeypatch, where):
    first, second, third, fourth = unique_words(4)
    pieces = ["<think>\n", first, "\n</", "think>\n\n", second, " <tool", third, *call_pieces([fourth])]
    monkeypatch.setattr(admission, "SHORT_TOKENS", 0)
    found, expected = {}, {}
    async with serving_pieces(tmp_path, where, pieces) as running:
        for limit, piece in enumerate(pieces, 1):
            for stream in (False, True):
                fields = {**prompt_fields(CHAT, "Write"), "tools": [WRITE_TOOL], **GREEDY, "max_tokens": limit, "stream": stream}
                expected[piece, stream] = seen_in(await post(running, CHAT, **fields))
                found[piece, stream] = seen_in(await post(running, CHAT, **fields, stop=[piece[-2:] + "!"]))
    assert found == expected


@pytest.mark.parametrize("where", SERVERS)
async def test_a_stop_string_still_ends_a_stream_where_only_the_server_sees_it(tmp_path, where):
    first, second = unique_words(2)
    async with serving_pieces(tmp_path, where, ["<think>\n", first, "\n</think>\n\n", second]) as running:
        seen = seen_in(await post(running, CHAT, **prompt_fields(CHAT, "Write"), stop=["</think>"], stream=True))
    assert (seen["reasoning"].strip(), seen["text"], seen["endings"]) == (first.strip(), "", ["stop"])


async def test_a_stream_of_several_choices_with_stop_strings_is_left_to_the_gateway_to_divide(tmp_path):
    async with serving_words(tmp_path, "url") as running:
        with pytest.raises(NotServedHere):
            await post(running, COMPLETIONS, prompt="ba", n=2, max_tokens=3, stop=["no such text"], stream=True)
