"""Clients of one server stay apart: tenants share no prefix cache, and a bad request changes nothing for the others."""

import json

import pytest
from one_call import generate_on
from server_calls import forward as complete
from server_calls import text_of
from stub_model_server import CHUNK, FINISH, WHOLE, spec_of

from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import InvalidField
from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.engines.interface import Sampling
from roost.worker.engines.upstream.request_body import UpstreamBody
from roost.worker.engines.upstream.slots import RequestOrigin

PATHS = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages", "/v1/embeddings", "/v1/rerank", "/score")


async def load(stub, engine, owner):
    stub.responses = dict.fromkeys(PATHS, (200, WHOLE)) | {"/v1/embeddings": (200, '{"data": [{"embedding": [1]}]}')}
    stub.responses["/v1/models"] = 200, json.dumps({"data": [{"id": "tiny", "owned_by": owner}]})
    return await engine.load(spec_of(stub))


def forward(stub, model, path, tenant="", **fields):
    http = HttpRequest(path, json.dumps(fields).encode(), is_stream=fields.get("stream") is True)
    return model.forward(UpstreamBody(http, "tiny", spec_of(stub), RequestOrigin(tenant)), "", None)


async def sent(stub, events):
    """Return the body that the server got."""
    async for _ in events:
        pass
    return json.loads(stub.requests[-1].partition(" ")[2])


def cache_of(body):
    """Return what selects the cache. SGLang 0.5 joins its two fields."""
    return (body.get("cache_salt") or "") + (body.get("extra_key") or "")


@pytest.mark.parametrize("owner", ["vllm", "sglang"])
async def test_each_tenant_has_one_cache_on_every_route(stub, engine, owner):
    model, caches = await load(stub, engine, owner), []
    for tenant in ("", "a", "b"):
        requests = [forward(stub, model, path, tenant) for path in PATHS]
        [cache] = {cache_of(await sent(stub, request)) for request in requests}
        caches.append(cache)
    assert len(set(caches)) == 3


@pytest.mark.parametrize("field", ["cache_salt", "extra_key"])
async def test_a_clients_salt_divides_its_tenants_cache_and_reaches_no_other(stub, engine, field):
    model = await load(stub, engine, "sglang")

    async def cache(tenant, **fields):
        return cache_of(await sent(stub, forward(stub, model, PATHS[0], tenant, **fields)))

    theirs = await cache("a")
    chat = Chat((ChatMessage("user", "x"),), json.dumps({field: theirs}))
    assert cache_of(await sent(stub, generate_on(model, chat, Sampling(max_tokens=5)))) != theirs
    caches = [await cache(tenant, **{field: salt}) for tenant in ("", "a", "b") for salt in (theirs, [theirs], "mine")]
    assert len({theirs, *caches}) == 10
    assert await cache("b", **{field: "mine"}) == caches[-1]


async def test_another_server_gets_no_salt(stub, engine):
    assert "cache_salt" not in await sent(stub, forward(stub, await load(stub, engine, "openai"), PATHS[0], "a"))


async def test_an_error_that_quotes_the_usage_option_leaves_later_streams_counted(stub, engine):
    model = await load(stub, engine, "vllm")
    stub.responses["/v1/completions"] = 400, json.dumps({"error": {"message": "temperature: not a number: 'stream_options'"}})
    with pytest.raises(InvalidField):
        await text_of(complete(model))
    stub.responses["/v1/completions"] = 200, CHUNK + FINISH
    assert (await sent(stub, complete(model)))["stream_options"] == {"include_usage": True}


@pytest.mark.parametrize("fields", [{"stream": "true"}, {"stream": 1}, {"Stream": True}])
async def test_a_request_cannot_make_the_server_seem_to_stream_unasked(stub, engine, fields):
    with pytest.raises(InvalidField):
        forward(stub, await load(stub, engine, "vllm"), PATHS[1], **fields)


@pytest.mark.parametrize("fields", [{"stream": 0}, {"stream": "False"}, {"stream": None}, {"Stream": False}])
async def test_another_spelling_of_no_stream_is_left_to_the_server(stub, engine, fields):
    assert fields.items() <= (await sent(stub, forward(stub, await load(stub, engine, "vllm"), PATHS[1], **fields))).items()


async def test_a_reranker_that_gives_only_a_total_is_counted(stub, engine):
    model = await load(stub, engine, "vllm")
    stub.responses["/v1/rerank"] = 200, '{"results": [], "usage": {"total_tokens": 56}}'
    *_, finished = [event async for event in forward(stub, model, "/v1/rerank")]
    assert (finished.prompt_tokens, finished.is_estimate) == (56, False)


async def test_the_tool_calls_of_several_llama_cpp_choices_arrive_whole(stub, engine):
    model, timings = await load(stub, engine, "llamacpp"), {"cache_n": 2, "prompt_n": 5, "predicted_n": 4}
    start = {"index": 0, "id": "c", "type": "function", "function": {"name": "tide", "arguments": '{"at"'}}
    deltas = [{"role": "assistant", "content": None}, {"reasoning_content": "H"}, {"reasoning_content": "m"}, {"tool_calls": [start]}]
    deltas.append({"tool_calls": [{"index": 0, "function": {"arguments": ": 1}"}}]})
    events = [{"choices": [{"index": index, "finish_reason": None, "delta": delta}]} for delta in deltas for index in (1, 0)]
    events += [{"choices": [{"index": index, "finish_reason": "tool_calls", "delta": {}}], "timings": timings} for index in (1, 0)]
    stub.headers = "Content-Type: text/event-stream\r\n"
    stub.responses[PATHS[0]] = 200, "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n\n"
    response = json.loads(b"".join([each.body async for each in forward(stub, model, PATHS[0], n=2) if isinstance(each, HttpChunk)]))
    call = {"id": "c", "type": "function", "function": {"name": "tide", "arguments": '{"at": 1}'}}
    message = {"role": "assistant", "content": "", "reasoning_content": "Hm", "tool_calls": [call]}
    assert response["choices"] == [{"index": at, "finish_reason": "tool_calls", "logprobs": None, "message": message} for at in (0, 1)]
    assert (response["usage"]["prompt_tokens"], response["usage"]["completion_tokens"]) == (7, 8)
