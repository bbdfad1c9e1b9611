"""A `max_tokens` that does not fit is lowered for a server that rejects it. The server is a stand-in for vLLM's checks."""

import pytest
from example_cluster import WORKER, example_cluster, ok
from one_call import forward_request, texts_in
from scripted_server import scripted_server

pytestmark = pytest.mark.slow
CONTEXT = 8192
FIELDS = ("max_tokens", "max_completion_tokens", "max_output_tokens")
MESSAGES = [{"role": "user", "content": "hello"}]


def check_like_vllm(call):
    [(name, tokens)] = [(name, call.request_seen.json[name]) for name in FIELDS if name in call.request_seen.json]
    prompt = call.server.prompt_tokens
    if tokens > CONTEXT:
        call.reply({"error": {"message": f"{name}={tokens} cannot be greater than max_model_len={CONTEXT}.", "code": 400}}, 400)
    elif prompt + tokens > CONTEXT:
        why = f"'{name}' is too large: {tokens}. The maximum context length is {CONTEXT} tokens and your request has {prompt} input tokens"
        call.reply({"error": {"message": why, "code": 400}}, 400)
    elif call.request_seen.json.get("stream"):
        call.stream([{"choices": [{"index": 0, "text": str(tokens), "finish_reason": "stop"}]}, b"data: [DONE]\n\n"])
    else:
        call.reply({"accepted": tokens})


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with scripted_server() as server:
        server.script = check_like_vllm
        catalogue = f'[models.m]\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\n'
        with example_cluster(tmp_path_factory.mktemp("cluster"), catalogue) as roost:
            yield roost, server


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/chat/completions", {"messages": MESSAGES, "max_tokens": 32_000}),
        ("/v1/chat/completions", {"messages": MESSAGES, "max_completion_tokens": 8000}),
        ("/v1/completions", {"prompt": "hello", "max_tokens": 2**63}),
        ("/v1/messages", {"messages": MESSAGES, "max_tokens": 32_000}),
    ],
)
def test_a_forwarded_request_gets_the_rest_of_the_context(served, path, body):
    roost, server = served
    server.prompt_tokens = 3000
    assert ok(roost.http.post(path, json={"model": "m", **body}))["accepted"] == CONTEXT - 3000


def test_a_grpc_request_gets_the_rest_of_the_context(served):
    roost, server = served
    server.prompt_tokens = 3000
    with roost.cluster.worker(WORKER) as stub:
        events = stub.Forward(forward_request(model="m", prompt="hello", max_tokens=32_000))
        assert "".join(texts_in(events)) == str(CONTEXT - 3000)


def test_a_prompt_that_fills_the_context_is_still_rejected(served):
    roost, server = served
    server.prompt_tokens = CONTEXT
    response = roost.chat("m", max_tokens=32_000)
    assert (response.status_code, response.json()["error"]["code"]) == (400, "context_length_exceeded")
