"""What the gateway and worker change for particular clients and servers. The model server is a stand-in that calls itself vLLM."""

import json
import re
import threading

import ollama
import pytest
from example_cluster import example_cluster, ok
from hang_timeout import HANG_TIMEOUT_S
from scripted_server import scripted_server

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("server differences")]
CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
HI = [{"role": "user", "content": "Hi"}]
COMPLETION = {"choices": [{"message": {"content": "Hello"}, "finish_reason": "stop"}]}
END = [{"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}, b"data: [DONE]\n\n"]


def delta(text):
    return {"choices": [{"index": 0, "delta": {"content": text}}]}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with scripted_server() as server:
        entry = f'engine = "openai"\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\n'
        catalogue = "".join(f"[models.{name}]\n{entry}" for name in ("m", "dies", "slow"))
        with example_cluster(tmp_path_factory.mktemp("differences"), catalogue) as roost:
            yield server, roost.http


@pytest.fixture
def server(running):
    running[0].received.clear()
    running[0].script = lambda call: call.reply(COMPLETION)
    return running[0]


@pytest.fixture
def http(running):
    return running[1]


@pytest.mark.parametrize(("asked", "forwarded"), [(9, -9), (1, -1), (0, 0), (-1, -1), (100, 100)])
def test_vllm_gets_roosts_priorities_lowest_first_and_its_own_unchanged(server, http, asked, forwarded):
    ok(http.post(CHAT, json={"model": "m", "messages": HI, "priority": asked}))
    assert server.received[-1].json["priority"] == forwarded


def test_the_priority_header_has_only_roosts_scale(server, http):
    assert http.post(CHAT, json={"model": "m"}, headers={"x-roost-priority": "10"}).status_code == 400


@pytest.mark.parametrize(("stop", "is_continued"), [("\nUser:", False), (["\n", "END"], False), (["\n"], True), ([], True)])
def test_a_stream_whose_text_may_end_inside_a_token_is_rerun(server, http, stop, is_continued):
    def script(call):
        if len(server.received) == 1:
            call.stream([delta("a girl named"), *([] if is_continued else [delta(" Li")])], is_whole=False)
        else:
            call.stream([delta(" Lily" if call.request_seen.json.get("continue_final_message") else "a girl named Lily"), *END])

    server.script = script
    response = http.post(CHAT, json={"model": "dies", "messages": HI, "stream": True, "temperature": 0, "stop": stop})
    assert "".join(re.findall(r'"content": ?"([^"]*)"', response.text)) == "a girl named Lily"
    assert ("continue_final_message" in server.received[-1].json) == is_continued


@pytest.mark.parametrize("path", [CHAT, RESPONSES, MESSAGES, "/api/chat"])
@pytest.mark.sweep(2)
def test_a_waiting_stream_is_kept_alive_and_names_no_worker(server, http, path):
    released = threading.Event()

    def held():
        while not released.wait(0.2):
            yield b": prefill\n\n"
        yield from (delta("Hello"), *END)

    server.script = lambda call: call.stream(held()) if call.path == CHAT else call.reply({}, 404)
    prompt = {"input": "Hi"} if path == RESPONSES else {"messages": HI, "max_tokens": 9}
    try:
        with http.stream("POST", path, json={"model": "slow", "stream": True, **prompt}) as response:
            lines = response.iter_lines()
            first = next(lines)
            released.set()
            assert "Hello" in "".join(lines)
    finally:
        released.set()
    assert "x-roost-worker" not in response.headers
    if path == "/api/chat":
        line = ollama.ChatResponse(**json.loads(first))
        assert (line.message.content, line.done) == ("", False)
    else:
        assert first.startswith(":")


def test_claude_codes_system_text_is_rearranged_on_a_servers_own_route(server, http):
    system = [{"type": "text", "text": text} for text in ("x-anthropic-billing-header: cch=1fdf3;", "Be kind")]
    ok(
        http.post(
            MESSAGES, json={"model": "m", "max_tokens": 9, "system": system, "messages": [*HI, {"role": "system", "content": "Late"}]}
        )
    )
    (received,) = server.received
    assert (received.path, received.json["system"]) == (MESSAGES, system[1:])
    assert received.json["messages"] == [{"role": "user", "content": [{"type": "text", "text": text} for text in ("Hi", "Late")]}]


def test_a_hosted_anthropic_tool_that_the_server_rejects_is_skipped(server, http):
    server.script = lambda call: call.reply(COMPLETION) if call.path == CHAT else call.reply({"error": "input_schema is required"}, 400)
    tools = [{"type": "web_search_20250305", "name": "web_search"}, {"name": "read", "input_schema": {"type": "object"}}]
    assert ok(http.post(MESSAGES, json={"model": "m", "max_tokens": 9, "messages": HI, "tools": tools}))["content"][0]["text"] == "Hello"
    assert [tool["function"]["name"] for tool in server.received[-1].json["tools"]] == ["read"]


def test_unknown_ollama_options_are_ignored(server, http):
    options = {"reasoning_effort": "high", "draft_num_predict": 4, "seed": 1}
    ok(http.post("/api/chat", json={"model": "m", "messages": HI, "stream": False, "options": options}))
    assert server.received[-1].json == {"model": "upstream", "messages": HI, "seed": 1}


def test_long_ollama_embedding_inputs_are_cut_unless_the_client_forbids_it(server, http):
    def script(call):
        """Embed up to 1,000 characters, as a vector whose slope is their number."""
        texts = call.request_seen.json["input"]
        if max(map(len, texts)) > 1000:
            return call.reply({"error": {"message": "This model's maximum context length is 250 tokens", "code": 400}}, 400)
        return call.reply({"data": [{"index": at, "embedding": [len(text), 1]} for at, text in enumerate(texts)]})

    server.script = script
    with ollama.Client(str(http.base_url), timeout=HANG_TIMEOUT_S, trust_env=False) as client:
        short, long, shorter, longer = (round(x / y) for x, y in client.embed("m", ["a" * 7, "b" * 1001, "c" * 3, "b" * 70_000]).embeddings)
        assert (short, shorter, long) == (7, 3, longer)
        assert 990 <= long <= 1000
        with pytest.raises(ollama.ResponseError) as raised:
            client.embed("m", "b" * 1001, truncate=False)
    assert raised.value.status_code == 400
