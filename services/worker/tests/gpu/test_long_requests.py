"""Prompts and responses beyond the KV cache of a vLLM server that the worker has sized. The servers and the GPUs are stand-ins."""

import json

import pytest
from gpu_worker import gpu_worker
from hub_folders import GB, unsized, write_tokenizer
from one_call import http_request
from server_worker import complete, ready
from stand_in_gpus import StandInGpus

from roost.cluster.errors import InvalidField, ResponseCut
from roost.cluster.models.auto_size import RESPONSE_TOKENS
from roost.relay.routes import COMPLETIONS, HttpChunk, HttpRequest
from roost.relay.sse import split_events
from roost.worker.requests.generation import GenerationRequest

pytestmark = pytest.mark.slow
LONG = 100_000  # tokens that a model has no memory for beside another
NUMBERS = "".join(f" {number + 1}" for number in range(LONG))


@pytest.fixture
async def running(tmp_path, monkeypatch):
    """A worker whose card holds 2 of its models."""
    StandInGpus(tmp_path / "gpus", [50 * GB], llama_cpp=False).install(monkeypatch)
    catalogue = "".join(unsized(name, tmp_path) for name in "abc")
    write_tokenizer(tmp_path / "a")
    async with gpu_worker(tmp_path, catalogue, host_memory="20GB", vllm_spare=False) as worker:
        yield worker


async def start(running, names):
    return [json.loads(await complete(running, name, "hello"))["pid"] for name in names]


async def read(running, http, choices):
    """Add each choice of a response to `choices` as it comes."""
    async for event in running.runtime.generate(GenerationRequest("a", http)):
        if isinstance(event, HttpChunk):
            events = [data or {} for _, data in split_events(event.body)] if event.is_stream else [json.loads(event.body)]
            choices += [choice for data in events for choice in data.get("choices", ())]
    return "".join(choice["text"] for choice in choices), reasons_in(choices), event.completion_tokens


def reasons_in(choices):
    return [choice["finish_reason"] for choice in choices if choice.get("finish_reason")]


def counting(tokens, max_tokens=120_000, **fields):
    return http_request(f"count={tokens}", max_tokens, **{"temperature": 1, **fields})


def unlimited(tokens, **fields):
    body = json.dumps({"prompt": f"count={tokens}", **fields}).encode()
    return HttpRequest(COMPLETIONS.path, body, is_stream="stream" in fields, can_continue="logprobs" not in fields)


@pytest.mark.parametrize("is_stream", [True, False])
async def test_only_a_response_that_outgrows_the_cache_evicts_and_it_arrives_whole(running, is_stream):
    def request(tokens):
        body = json.dumps({"prompt": f"count={tokens}", "max_tokens": 120_000}).encode()
        return counting(tokens) if is_stream else HttpRequest(COMPLETIONS.path, body)

    await start(running, "ab")
    assert await read(running, request(2), []) == (" 1 2", ["stop"], 2)
    assert ready(running) == {"a", "b"}
    assert await read(running, request(LONG), []) == (NUMBERS, ["stop"], LONG)


@pytest.mark.parametrize("fields", [{}, {"stream": True}, {"stream": True, "logprobs": 1}])
async def test_a_runaway_response_without_a_limit_ends_and_evicts_nobody(running, fields):
    pids = await start(running, "ab")
    http = unlimited(10 * LONG, **fields)
    if not http.can_continue:  # its retry gets the memory that is left on the card
        with pytest.raises(ResponseCut):
            await read(running, http, [])
    text, reasons, tokens = await read(running, http, [])
    assert (reasons, len(text.split())) == (["length"], tokens)
    assert NUMBERS.startswith(text)
    assert tokens >= RESPONSE_TOKENS
    assert ready(running) == {"a", "b"}
    assert await start(running, "b") == pids[1:]


@pytest.mark.parametrize("fields", [{"stream": True}, {"stream": True, "logprobs": 1}])
async def test_a_response_without_a_limit_grows_into_free_memory(running, fields):
    await start(running, "ab")
    await running.runtime.unload("b")
    http = unlimited(LONG, **fields)
    if not http.can_continue:
        with pytest.raises(ResponseCut):
            await read(running, http, [])
    assert await read(running, http, []) == (NUMBERS, ["stop"], LONG)


async def test_a_prompt_that_looks_short_enough_waits_for_no_count(running, monkeypatch):
    counts = []

    async def count(query):
        counts.append(query)
        return 0

    monkeypatch.setattr("roost.worker.execution.prompt_length.count_in_child", count)
    assert await complete(running, "a", "lengthy " * 20_000)  # more bytes than the context has tokens
    assert not counts


async def test_a_stream_that_cannot_be_continued_fails_and_only_its_retry_evicts(running):
    await start(running, "ab")
    choices = []
    with pytest.raises(ResponseCut):
        await read(running, counting(LONG, logprobs=1), choices)
    assert choices
    assert not reasons_in(choices)
    await read(running, counting(2), [])
    assert ready(running) == {"a", "b"}
    assert await read(running, counting(LONG, logprobs=1), []) == (NUMBERS, ["stop"], LONG)


async def test_a_response_that_a_pin_leaves_no_memory_for_gets_an_error_and_a_real_limit_does_not(running):
    await start(running, "a")
    await running.runtime.load("b", is_pinned=True)
    assert (await read(running, counting(LONG, 5), []))[1:] == (["length"], 5)
    choices = []
    with pytest.raises(InvalidField) as raised:
        await read(running, counting(LONG), choices)
    assert (raised.value.field, reasons_in(choices)) == ("max_tokens", [])


async def test_a_prompt_beyond_the_context_neither_loads_nor_grows_a_server_that_counts_no_tokens(running):
    overlong, pids = "a " * 135_000, await start(running, "bc")
    with pytest.raises(InvalidField, match="131072"):
        await complete(running, "a", overlong)
    assert await start(running, "bc") == pids
    pids = await start(running, "a")
    with pytest.raises(InvalidField, match="131072"):
        await complete(running, "a", overlong)
    assert await start(running, "a") == pids
    assert await complete(running, "a", "a " * 131_000)
