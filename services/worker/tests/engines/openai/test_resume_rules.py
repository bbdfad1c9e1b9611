"""Resuming a stream on a model server gives the right text or an error. The server is a stand-in."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from one_call import generate_on

from roost.cluster.chat import Chat, ChatMessage
from roost.cluster.errors import NoCapacity
from roost.cluster.model_spec import ModelSpec
from roost.infra.errors import retry_after_s
from roost.relay.routes import HttpRequest
from roost.worker.engines.interface import GeneratedToken, Resume, Sampling
from roost.worker.engines.openai.engine import OpenAIEngine
from roost.worker.engines.upstream.request_body import UpstreamBody

PIECES = ["one", " two", " three", " four"]
QUESTION = (ChatMessage("user", "Count."),)
SENT = Resume(2, text="one two")
SAMPLING = Sampling(8, seed=5)


class StandIn(BaseHTTPRequestHandler):
    """Always responds from the beginning, unless it is vLLM and has no grammar to restart."""

    def do_GET(self):
        self.reply(200, json.dumps({"data": [{"id": "m", "owned_by": self.server.owner}]}))

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/tokenize":
            return self.reply(404, "{}")
        self.server.bodies.append(body)
        if self.server.retry_after is not None:
            return self.reply(429, "{}", {"retry-after": self.server.retry_after})
        is_continuation = body.get("continue_final_message") or body.get("prompt", "").endswith(SENT.text)
        skipped = 2 if self.server.owner == "vllm" and is_continuation and "response_format" not in body else 0
        choices = [{"delta": {"content": piece} if isinstance(piece, str) else piece} for piece in self.server.pieces[skipped:]]
        events = [{"choices": [choice]} for choice in (*choices, {"delta": {}, "finish_reason": "stop"})]
        events.append({"choices": [], "usage": {"prompt_tokens": 7 + skipped, "completion_tokens": 4 - skipped}})
        return self.reply(200, "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n\n")

    def reply(self, status, text, headers=()):
        self.send_response(status)
        for name, value in dict(headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), StandIn) as server:
        server.owner, server.pieces, server.bodies, server.retry_after = "library", PIECES, [], None
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


async def generate(server, prompt, resume, sampling=SAMPLING):
    engine = OpenAIEngine(environment={})
    try:
        model = await engine.load(ModelSpec("m", "openai", f"http://127.0.0.1:{server.server_port}/v1#m"))
        events = [event async for event in generate_on(model, prompt, sampling, resume)]
    finally:
        await engine.close()
    return "".join(event.text for event in events if isinstance(event, GeneratedToken)), events[-1]


@pytest.mark.parametrize(
    ("owner", "prompt", "is_rerun"),
    [
        ("vllm", "Count.", False),
        ("vllm", Chat(QUESTION), False),
        ("vllm", Chat(QUESTION, '{"response_format": {"type": "json_object"}}'), True),
        ("vllm", Chat(QUESTION, '{"tools": [{"type": "function"}]}'), True),
        ("vllm", Chat((*QUESTION, ChatMessage("assistant", "Zero"))), True),
        ("library", "Count.", True),
        ("library", Chat(QUESTION), True),
    ],
)
async def test_a_resumed_stream_has_the_text_and_usage_of_an_undisturbed_one(server, owner, prompt, is_rerun):
    server.owner = owner
    whole, _ = await generate(server, prompt, None)
    rest, finished = await generate(server, prompt, SENT)
    assert SENT.text + rest == whole == "one two three four"
    assert (finished.prompt_tokens, finished.completion_tokens) == (7, 4)
    assert (server.bodies[0] == server.bodies[1]) == is_rerun


@pytest.mark.parametrize(
    ("fields", "is_rerun"),
    [
        ({"temperature": 1.0, "seed": 5}, True),
        ({"temperature": 0.0, "frequency_penalty": 0.5}, True),
        ({"temperature": 1.0, "presence_penalty": 0.5}, True),
        ({"temperature": 0.0, "seed": 5}, False),
        ({"temperature": 1.0, "presence_penalty": 0.0}, False),
    ],
    ids=str,
)
async def test_a_seed_or_a_penalty_that_a_continuation_would_lose_has_the_request_rerun(server, fields, is_rerun):
    server.owner = "vllm"
    spec = ModelSpec("m", "openai", f"http://127.0.0.1:{server.server_port}/v1#m")
    sampling = Sampling(8, **fields)
    assert (await generate(server, Chat(QUESTION), SENT, sampling))[0] == " three four"

    body = json.dumps({"messages": [{"role": "user", "content": "Count."}], "stream": True, **fields}).encode()
    http = HttpRequest("/v1/chat/completions", body, is_stream=True, can_continue=True)
    engine = OpenAIEngine(environment={})
    try:
        model = await engine.load(spec)
        for resume in (None, SENT):
            assert [event async for event in model.forward(UpstreamBody(http, "m", spec, generation_id=b"x" * 16), "", resume)]
    finally:
        await engine.close()
    generated, first, second = server.bodies
    assert ("continue_final_message" not in generated, first == second) == (is_rerun, is_rerun)
    assert "seed" in first or not is_rerun  # or it would not repeat itself


async def test_a_rerun_may_split_the_text_differently(server):
    server.pieces = ["on", "e t", "wo three", " four"]
    assert (await generate(server, Chat(QUESTION), SENT))[0] == " three four"


@pytest.mark.parametrize("header", ["-5", "0", "nan", "-inf", "soon", "Thu, 01 Jan 1970 00:00:00 GMT"])
async def test_a_busy_server_always_yields_a_retry_delay(server, header):
    server.retry_after = header
    with pytest.raises(NoCapacity) as raised:
        await generate(server, "Count.", None)
    assert retry_after_s(raised.value) > 0
