"""The anthropic and ollama SDKs through a real gateway, coordinator and worker, in front of a stand-in model server."""

import asyncio
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import anthropic
import httpx
import ollama
import pytest
from certificates import NEEDS_OPENSSL, make_certificates
from gateways import gateway_for
from hang_timeout import HANG_TIMEOUT_S
from local_cluster import LocalCluster

from roost.console.traffic import TrafficWindow
from roost.gateway.http.call import QUIET_HEARTBEATS
from roost.infra.auth.roles import Role
from roost.infra.auth.tokens import line_for, new_token

pytestmark = pytest.mark.slow

HI = [{"role": "user", "content": "Hi"}]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}}
WEATHER = {"name": "weather", "description": "Look it up", "input_schema": SCHEMA}
PNG = "iVBORw0KGgo="
USAGE = {"prompt_tokens": 10, "completion_tokens": 3, "prompt_tokens_details": {"cached_tokens": 4}}
MESSAGES, CHAT = "/v1/messages", "/v1/chat/completions"


def call(index, arguments, name=None):
    return {"index": index, **({"id": f"id{index}"} if name else {}), "function": {"name": name, "arguments": arguments}}


TWO_CALLS = [call(0, '{"city": "Oslo"}', "weather"), call(1, '{"city": "Rome"}', "weather")]
INTERLEAVED = [call(0, "", "weather"), call(0, '{"city":'), call(1, '{"city":', "weather"), call(0, ' "Oslo"}'), call(1, ' "Rome"}')]


class StandInServer(ThreadingHTTPServer):
    """Has the chat, completion and embedding routes. `fixed` gives the status and body of any path."""

    def reset(self):
        self.requests, self.fixed, self.delay_s = [], {}, 0
        self.message, self.deltas, self.end = {"content": "Hello"}, [{"content": "Hel"}, {"content": "lo"}], {"finish_reason": "stop"}

    def script_tool_calls(self):
        self.message = {"reasoning_content": "Hm.", "content": "Wait.", "tool_calls": TWO_CALLS}
        self.deltas = [{"reasoning_content": "Hm."}, {"content": "Wait."}, *({"tool_calls": [one]} for one in INTERLEAVED)]
        self.end = {"finish_reason": "tool_calls"}

    @property
    def last(self):
        return self.requests[-1][1]


class StandInHandler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def reply(self, status, body, kind="application/json"):
        data = (body if isinstance(body, str) else json.dumps(body)).encode()
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def do_GET(self):
        self.reply(200, {"data": [{"id": "upstream"}]})

    def do_POST(self):
        server, body = self.server, json.loads(self.rfile.read(int(self.headers["content-length"])))
        server.requests.append((self.path, body))
        if self.path in server.fixed:
            self.reply(*server.fixed[self.path])
        elif self.path == "/v1/embeddings":
            rows = [{"index": at, "embedding": [3.0 * at, 4.0]} for at in range(len(body["input"]))]
            self.reply(200, {"data": rows[::-1], "usage": USAGE})
        elif self.path.startswith(MESSAGES):
            time.sleep(server.delay_s)
            self.reply(404, {"detail": "Not Found"})
        elif body.get("stream"):
            if all(path != MESSAGES for path, _ in server.requests):  # the worker remembers that route's 404 from another test
                time.sleep(server.delay_s)
            choices = [*({"delta": delta} for delta in server.deltas), *([{"delta": {}, **server.end}] if server.end else [])]
            events = [*({"choices": [choice]} for choice in choices), {"choices": [], "usage": USAGE}]
            self.reply(200, "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n\n", "text/event-stream")
        else:
            output = {"message": server.message} if self.path == CHAT else {"text": "raw"}
            self.reply(200, {"choices": [{**output, **server.end}], "usage": USAGE})


@pytest.fixture(scope="module")
def stack(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dialects")
    with StandInServer(("127.0.0.1", 0), StandInHandler) as server:
        server.reset()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        source = f'engine = "openai"\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\n'
        simulated = '[models.sim]\nengine = "simulated"\nsource = "published"\nsize = "1MB"\nlimits = { context_tokens = 512 }\n'
        (folder / "models.toml").write_text(f"[models.remote]\n{source}[models.fragile]\n{source}[models.rated]\n{source}{simulated}")
        cluster = LocalCluster(folder, folder / "models.toml")
        try:
            cluster.start_coordinator()
            cluster.start_worker("a")
            cluster.await_live(1)
            yield cluster, server
        finally:
            cluster.stop()
            server.shutdown()


@pytest.fixture
def server(stack):
    stack[1].reset()
    return stack[1]


@pytest.fixture
async def url(stack, server):
    async with gateway_for(stack[0].address) as running:
        yield f"http://127.0.0.1:{running.http_port}"


@pytest.fixture
async def claude(url):
    async with anthropic.AsyncAnthropic(base_url=url, api_key="any", max_retries=0, timeout=HANG_TIMEOUT_S) as client:
        yield client


@pytest.fixture
async def llama(url):
    async with ollama.AsyncClient(host=url, timeout=HANG_TIMEOUT_S) as client:
        yield client


async def message_of(claude, is_stream, **fields):
    fields = {"model": "remote", "max_tokens": 9, "messages": HI, **fields}
    if not is_stream:
        return await claude.messages.create(**fields)
    async with claude.messages.stream(**fields) as stream:
        return await stream.get_final_message()


streamed_and_not = pytest.mark.parametrize("is_stream", [False, True])


async def test_a_server_with_the_messages_api_gets_the_request_unchanged(claude, server):
    server.fixed[MESSAGES] = 200, {"type": "message", "model": "upstream", "content": [{"type": "text", "text": "native"}]}
    message = await message_of(claude, False, cache_control={"type": "ephemeral"})
    assert (message.model, message.content[0].text) == ("remote", "native")
    assert server.requests == [(MESSAGES, {"model": "upstream", "max_tokens": 9, "messages": HI, "cache_control": {"type": "ephemeral"}})]


@pytest.mark.parametrize("status", [404, 405, 501])
async def test_a_missing_route_is_remembered_and_no_field_is_added(claude, server, status):
    server.fixed[MESSAGES] = status, {"error": "no such route"}
    for _ in range(2):
        message = await message_of(claude, False)
    assert [path for path, _ in server.requests] == [MESSAGES, CHAT, CHAT]
    assert server.last == {"model": "upstream", "max_tokens": 9, "messages": HI}
    assert (message.usage.input_tokens, message.usage.cache_read_input_tokens, message.usage.output_tokens) == (6, 4, 3)


async def test_a_missing_route_is_not_counted_as_a_failed_request(stack, monkeypatch):
    results = []
    monkeypatch.setattr(TrafficWindow, "record_result", lambda _self, result, _now: results.append(result))
    stack[1].reset()
    async with gateway_for(stack[0].address) as running, httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http:
        await http.post(f"http://127.0.0.1:{running.http_port}{MESSAGES}", json={"model": "remote", "max_tokens": 9, "messages": HI})
    assert [path for path, _ in stack[1].requests] == [MESSAGES, CHAT]
    assert results == ["ok"]


async def test_a_translated_request_counts_once_against_its_tenants_rate(stack, server, tmp_path):
    (tenants := tmp_path / "tenants.toml").write_text("[others]\nrequests_per_s = 0.001\n")
    async with (
        gateway_for(stack[0].address, tenants=tenants, patience_s=HANG_TIMEOUT_S) as running,
        httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http,
    ):
        url, body = f"http://127.0.0.1:{running.http_port}{MESSAGES}", {"model": "rated", "max_tokens": 9, "messages": HI}
        await http.get(f"http://127.0.0.1:{running.http_port}/v1/responses/unknown")  # waits for the link to the coordinator
        assert [(await http.post(url, json=body)).status_code for _ in range(2)] == [200, 429]
    assert [path for path, _ in server.requests] == [MESSAGES, CHAT]


async def test_a_stream_is_translated_after_keepalive_comments_have_started_it(stack, server):
    server.delay_s = QUIET_HEARTBEATS + 1.5
    # The worker reports the delay as a stall, so the request needs the time to return to it.
    async with gateway_for(stack[0].address, patience_s=20) as running, httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http:
        url = f"http://127.0.0.1:{running.http_port}"
        response = await http.post(url + MESSAGES, json={"model": "remote", "max_tokens": 9, "messages": HI, "stream": True})
    assert response.text.startswith(":")
    names = [line[7:] for line in response.text.splitlines() if line.startswith("event: ")]
    assert names == [
        "message_start",
        "content_block_start",
        *["content_block_delta"] * 2,
        "content_block_stop",
        "message_delta",
        "message_stop",
    ], response.text


@streamed_and_not
async def test_a_tool_loop_with_thinking_and_parallel_calls(claude, server, is_stream):
    server.script_tool_calls()
    first = await message_of(claude, is_stream, tools=[WEATHER], tool_choice={"type": "any"})
    assert [block.type for block in first.content] == ["thinking", "text", "tool_use", "tool_use"]
    assert [block.input for block in first.content[2:]] == [{"city": "Oslo"}, {"city": "Rome"}]
    assert (first.stop_reason, first.usage.input_tokens, server.last["tool_choice"]) == ("tool_use", 6, "required")
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}}
    results = [
        {"type": "tool_result", "tool_use_id": "id0", "content": [{"type": "text", "text": "rain"}, image]},
        {"type": "tool_result", "tool_use_id": "id1", "content": "down", "is_error": True},
    ]
    server.reset()
    history = [*HI, {"role": "assistant", "content": first.content}, {"role": "user", "content": results}]
    assert (await message_of(claude, is_stream, tools=[WEATHER], messages=history)).content[0].text == "Hello"
    _, assistant, rain, down, user = server.last["messages"]
    assert (assistant["reasoning_content"], json.loads(assistant["tool_calls"][1]["function"]["arguments"])) == ("Hm.", {"city": "Rome"})
    assert [(one["tool_call_id"], one["content"]) for one in (rain, down)] == [("id0", "rain"), ("id1", "Error: down")]
    assert user["content"] == [{"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PNG}"}}]


async def test_a_request_in_the_style_of_claude_code_is_translated(claude, server):
    cached = {"cache_control": {"type": "ephemeral"}}
    await claude.beta.messages.create(
        model="remote",
        max_tokens=9,
        system=[{"type": "text", "text": "A"}, {"type": "text", "text": "B", **cached}],
        messages=[*HI, {"role": "user", "content": [{"type": "text", "text": "there", **cached}]}, {"role": "assistant", "content": "{"}],
        metadata={"user_id": "ada"},
        thinking={"type": "enabled", "budget_tokens": 1024},
        output_config={"effort": "max", "format": {"type": "json_schema", "schema": SCHEMA}},
        extra_body={"context_management": {"edits": []}, "temperature": 0},
    )
    assert server.last == {
        "model": "upstream",
        "max_tokens": 9,
        "messages": [
            {"role": "system", "content": "A\nB"},
            {"role": "user", "content": "Hi\nthere"},
            {"role": "assistant", "content": "{"},
        ],
        "continue_final_message": True,
        "add_generation_prompt": False,
        "user": "ada",
        "temperature": 0,
        "reasoning_effort": "high",
        "chat_template_kwargs": {"enable_thinking": True},
        "response_format": {"type": "json_schema", "json_schema": {"name": "response", "schema": SCHEMA}},
    }


@streamed_and_not
async def test_stop_reasons_are_translated(claude, server, is_stream):
    for server.end, expected in [
        ({"finish_reason": "stop", "stop_reason": "END"}, ("stop_sequence", "END")),
        ({"finish_reason": "stop", "stop_reason": 128009}, ("end_turn", None)),
        ({"finish_reason": "length"}, ("max_tokens", None)),
        ({"finish_reason": "content_filter"}, ("refusal", None)),
    ]:
        message = await message_of(claude, is_stream, stop_sequences=["END"])
        assert (message.stop_reason, message.stop_sequence) == expected


@streamed_and_not
async def test_malformed_tool_arguments_are_an_error_unless_the_limit_cut_them_off(claude, llama, server, is_stream):
    server.message = {"tool_calls": [call(0, '{"city": ', "weather")]}
    server.deltas = [server.message]
    with pytest.raises(anthropic.APIStatusError):
        await message_of(claude, is_stream)
    with pytest.raises(ollama.ResponseError):
        await parts_of(llama.chat("remote", HI, stream=is_stream))
    server.end = {"finish_reason": "length"}
    assert (await message_of(claude, is_stream)).stop_reason == "max_tokens"


async def test_a_stream_that_breaks_off_raises_in_both_sdks(claude, llama, server):
    server.deltas, server.end = [{"reasoning_content": "Hm"}], None
    with pytest.raises(anthropic.APIStatusError):
        await message_of(claude, True, model="fragile")
    with pytest.raises(ollama.ResponseError):
        await parts_of(llama.chat("fragile", HI, stream=True))


async def test_tokens_are_counted_by_a_chat_if_the_server_cannot_count(claude, server):
    assert (await claude.messages.count_tokens(model="remote", messages=HI, tools=[WEATHER])).input_tokens == 10
    assert (server.last["max_tokens"], len(server.last["tools"])) == (1, 1)


@streamed_and_not
@pytest.mark.parametrize("path", [MESSAGES, CHAT])
async def test_a_server_error_has_anthropics_shape(claude, server, path, is_stream):
    server.fixed[path] = 400, {"error": {"code": 400, "message": "bad grammar", "type": "invalid_request_error"}}
    with pytest.raises(anthropic.BadRequestError) as raised:
        await message_of(claude, is_stream)
    assert raised.value.body == {"type": "error", "error": {"type": "invalid_request_error", "message": "bad grammar"}}


@streamed_and_not
async def test_both_sdks_work_on_a_built_in_engine(claude, llama, is_stream):
    message = await message_of(claude, is_stream, model="sim", system="Be brief", thinking={"type": "disabled"}, metadata={"user_id": "a"})
    assert message.content[0].text
    assert message.usage.output_tokens == 9
    assert (await claude.messages.count_tokens(model="sim", system="Be brief", messages=HI)).input_tokens == message.usage.input_tokens
    options = {"num_predict": 3, "num_ctx": 4096, "temperature": 0}
    assert (await parts_of(llama.chat("sim", HI, think=False, options=options, stream=is_stream)))[-1].eval_count == 3
    assert (await parts_of(llama.generate("sim", "Hi", raw=True, options=options, stream=is_stream)))[-1].done_reason == "length"


@pytest.mark.parametrize(
    ("path", "fields", "field"),
    [
        (MESSAGES, {"max_tokens": None}, "max_tokens"),
        (MESSAGES, {"messages": []}, "messages"),
        (MESSAGES, {"messages": [{"role": "user", "content": [{"type": "video"}]}]}, "messages[0].content[0].type"),
        (MESSAGES, {"tools": [{"type": "bash_20250124", "name": "bash"}]}, "tools[0].type"),
        (MESSAGES, {"tools": [{"type": "web_search_20250305", "name": "web_search"}], "tool_choice": {"type": "any"}}, "tool_choice"),
        (MESSAGES, {"tools": [WEATHER], "tool_choice": {"type": "tool", "name": "other"}}, "tool_choice.name"),
        (MESSAGES, {"thinking": {"type": "enabled", "budget_tokens": 1024}}, "thinking"),
        ("/api/chat", {"messages": [{"role": "user", "content": 1}]}, "messages[0].content"),
        ("/api/chat", {"options": {"num_predict": "all"}}, "options.num_predict"),
        ("/api/chat", {"format": "yaml"}, "format"),
        ("/api/generate", {"prompt": "a", "context": [1]}, "context"),
        ("/api/generate", {"prompt": "a", "raw": True, "system": "b"}, "system"),
        ("/api/embed", {"prompt": "a"}, "prompt"),
    ],
)
async def test_bad_input_is_rejected_by_field(url, path, fields, field):
    async with httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http:
        response = await http.post(url + path, json={"model": "sim", "max_tokens": 9, "messages": HI, **fields})
    error = response.json()["error"]
    assert (response.status_code, (error["message"] if path == MESSAGES else error).partition(":")[0]) == (400, field)


async def await_loaded(stack, model, *, is_loaded):
    def holds(state):
        return any(view.model.name == model and view.ready_on for view in state.models) is is_loaded

    await asyncio.to_thread(stack[0].await_state, holds)


@pytest.mark.parametrize(
    ("path", "fields", "expected"),
    [
        ("/api/generate", {"prompt": "a", "stream": False}, {"response": "Hello", "done_reason": "stop"}),
        ("/api/chat", {"messages": HI}, {"done_reason": "stop"}),
        ("/api/embed", {"input": "a"}, {"model": "remote:latest"}),
        ("/api/generate", {}, {"response": "", "done": True, "done_reason": "unload"}),
        ("/api/chat", {"messages": [], "keep_alive": "0s"}, {"done_reason": "unload"}),
        ("/api/embeddings", {}, {"embedding": []}),
    ],
)
async def test_keep_alive_0_unloads_a_model_after_any_response(stack, server, url, path, fields, expected):
    server.fixed["/v1/embeddings"] = 200, {"data": [{"embedding": [1.0]}]}
    async with httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http:
        await http.post(url + "/api/generate", json={"model": "remote"})
        await await_loaded(stack, "remote", is_loaded=True)
        server.requests.clear()
        response = await http.post(url + path, json={"model": "remote:latest", "keep_alive": 0, **fields})
    assert json.loads(response.text.splitlines()[-1]).items() >= expected.items()
    assert bool(server.requests) == any(fields.get(name) for name in ("prompt", "messages", "input"))
    await await_loaded(stack, "remote", is_loaded=False)


async def test_keep_alive_0_unloads_a_model_whose_client_disconnects(stack, url):
    body = {"model": "sim", "prompt": "a", "keep_alive": 0, "options": {"num_predict": 400}}
    async with httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http:
        await http.post(url + "/api/generate", json={"model": "sim"})
        await await_loaded(stack, "sim", is_loaded=True)
        async with http.stream("POST", url + "/api/generate", json=body) as response:
            assert response.status_code == 200
    await await_loaded(stack, "sim", is_loaded=False)


async def test_unloading_an_unknown_model_gets_404(llama):
    with pytest.raises(ollama.ResponseError) as raised:
        await llama.generate("absent", keep_alive=0)
    assert raised.value.status_code == 404


async def parts_of(request):
    response = await request
    return [part async for part in response] if hasattr(response, "__aiter__") else [response]


@streamed_and_not
async def test_an_ollama_tool_loop_matches_results_to_calls(llama, server, is_stream):
    server.script_tool_calls()
    tools = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA}}]
    parts = await parts_of(llama.chat("remote:latest", HI, tools=tools, think="low", stream=is_stream))
    calls = [one for part in parts for one in part.message.tool_calls or ()]
    assert [one.function.arguments for one in calls] == [{"city": "Oslo"}, {"city": "Rome"}]
    assert ["".join(getattr(part.message, name) or "" for part in parts) for name in ("thinking", "content")] == ["Hm.", "Wait."]
    assert (parts[-1].model, parts[-1].done, parts[-1].done_reason, parts[-1].prompt_eval_count) == ("remote:latest", True, "stop", 10)
    assert (server.last["tools"], server.last["reasoning_effort"]) == (tools, "low")
    calls.append({"function": {"name": "time", "arguments": {}}})
    results = [{"role": "tool", "tool_name": name, "content": "x"} for name in ("time", "weather", "weather")]
    await llama.chat("remote", [*HI, {"role": "assistant", "tool_calls": calls}, *results])
    ids = [one["id"] for one in server.last["messages"][1]["tool_calls"]]
    assert [one["tool_call_id"] for one in server.last["messages"][2:]] == [ids[2], ids[0], ids[1]]


async def test_ollama_generate_applies_the_chat_template_unless_raw(llama, server):
    response = await llama.generate("remote", "Hi", system="S", images=[PNG], format="json", options={"num_predict": -1, "seed": 1})
    parts = [{"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PNG}"}}, {"type": "text", "text": "Hi"}]
    messages = [{"role": "system", "content": "S"}, {"role": "user", "content": parts}]
    assert server.last == {"model": "upstream", "messages": messages, "seed": 1, "response_format": {"type": "json_object"}}
    assert (response.response, (await llama.generate("remote", "Hi", raw=True)).response) == ("Hello", "raw")


async def test_ollama_streams_ndjson_by_default_and_an_early_error_keeps_its_status(url, server):
    async with httpx.AsyncClient(base_url=url, timeout=HANG_TIMEOUT_S) as http:
        response = await http.post("/api/generate", json={"model": "remote", "prompt": "Hi"})
        assert response.headers["content-type"] == "application/x-ndjson"
        assert [json.loads(line)["response"] for line in response.text.splitlines()] == ["Hel", "lo", ""]
        server.fixed[CHAT] = 400, {"error": {"message": "bad"}}
        response = await http.post("/api/generate", json={"model": "remote", "prompt": "Hi"})
        assert (response.status_code, response.json()) == (400, {"error": "bad"})


async def test_ollama_embeddings_are_in_order_and_only_embed_normalizes(llama):
    assert (await llama.embed("remote", ["a", "b"])).embeddings == [[0, 1], [0.6, 0.8]]
    assert (await llama.embeddings("remote", "a")).embedding == [0, 4]
    assert (await llama.embed("remote", [])).embeddings == []


async def test_ollama_lists_describes_and_loads_models(stack, llama):
    assert {model.model for model in (await llama.list()).models} == {"remote", "fragile", "rated", "sim"}
    assert (await llama.show("sim:latest")).modelinfo["roost.context_length"] == 512
    assert (await llama.pull("sim")).status == "success"
    assert (await llama.generate("sim")).done_reason == "load"
    stack[0].await_state(lambda state: any(model.ready_on and model.model.name == "sim" for model in state.models))
    assert "sim" in {model.model for model in (await llama.ps()).models}
    for request in (llama.show("nope"), llama.pull("nope"), llama.chat("nope", HI), llama.generate("nope")):
        with pytest.raises(ollama.ResponseError) as raised:
            await request
        assert raised.value.status_code == 404


@NEEDS_OPENSSL
async def test_a_token_works_as_an_api_key_and_401_has_each_protocols_shape(stack, server, tmp_path):
    token = new_token()
    (tmp_path / "tokens").write_text(line_for(token, Role.CLIENT, "app"))
    (tmp_path / "tokens").chmod(0o600)
    make_certificates(tmp_path)
    trusted = ssl.create_default_context(cafile=tmp_path / "authority.pem")
    tls = {"tls_certificate": tmp_path / "server.pem", "tls_key": tmp_path / "server.key"}
    async with gateway_for(stack[0].address, tokens=tmp_path / "tokens", **tls) as running:
        url, transport = f"https://127.0.0.1:{running.http_port}", anthropic.DefaultAsyncHttpxClient(verify=trusted)
        async with anthropic.AsyncAnthropic(base_url=url, api_key=token, max_retries=0, http_client=transport) as claude:
            assert (await message_of(claude, False)).content[0].text == "Hello"
            with pytest.raises(anthropic.AuthenticationError) as raised:
                await message_of(claude.with_options(api_key=new_token()), False)
        assert (raised.value.body["type"], raised.value.body["error"]["type"]) == ("error", "authentication_error")
        async with httpx.AsyncClient(base_url=url, verify=trusted) as http:
            rejected = await http.get("/api/tags")
            assert (rejected.status_code, type(rejected.json()["error"])) == (401, str)
            assert (await http.get("/api/version", headers={"authorization": f"Bearer {token}"})).json()["version"]
