"""A worker reports a caller whose response calls a tool, in every API. The model server is a stand-in."""

import json

import pytest
from one_call import run_on, text_request
from scripted_server import scripted_server
from server_worker import worker_with

from roost.cluster.chat import Chat, ChatMessage
from roost.relay.routes import HttpRequest
from roost.worker.requests.progress import ToolCallFinder

CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
TOOLS = [{"type": "function", "function": {"name": "read"}}]
CALL = {"tool_calls": [{"index": 0, "id": "c", "type": "function", "function": {"name": "read", "arguments": "{}"}}]}
QUOTED = {"content": json.dumps({**CALL, "type": "tool_use"}), "tool_calls": []}


def chat(message, key="message"):
    return {"choices": [{"index": 0, key: message, "finish_reason": "stop"}]}


CASES = {
    "chat": (CHAT, chat(CALL), 1),
    "chat stream": (CHAT, [chat(CALL, "delta"), b"data: [DONE]\n\n"], 1),
    "functions": (CHAT, chat({"function_call": {"name": "read"}}), 1),
    "messages": (MESSAGES, {"content": [{"type": "tool_use", "name": "read"}]}, 1),
    "messages stream": (MESSAGES, [{"type": "content_block_start", "content_block": {"type": "tool_use"}}, {"type": "message_stop"}], 1),
    "responses": (RESPONSES, {"output": [{"type": "function_call"}]}, 1),
    "responses stream": (RESPONSES, [{"type": "response.completed", "response": {"output": [{"type": "custom_tool_call"}]}}], 1),
    "an answer about tool calls": (CHAT, chat({**QUOTED, "function_call": None}), 0),
    "the server's own search": (MESSAGES, {"content": [{"type": "server_tool_use"}]}, 0),
    "echoed tools": (RESPONSES, {"tools": TOOLS, "output": [{"type": "message"}]}, 0),
}


@pytest.fixture
async def send(tmp_path):
    """Yield a function that gets a request this response, and returns how many callers the worker then reports as announced."""
    with scripted_server() as server:
        catalogue = f'[models.m]\nengine = "openai"\nsource = "http://127.0.0.1:{server.server_port}/v1#upstream"\n'
        async with worker_with(tmp_path, catalogue) as running:
            await running.runtime.load("m")
            running.runtime.core.times.set_load_s("m", 1000.0)

            async def announced(response, status=200, **fields):
                server.script = lambda call: call.stream(response) if isinstance(response, list) else call.reply(response, status=status)
                async for _ in run_on(running.runtime, text_request(model="m", **fields)):
                    pass
                tasks = running.reporter.state().models["m"].tasks
                return 0 if tasks is None else tasks.announced

            yield announced


def forwarded(path, *, is_stream=False):
    body = {"model": "m", "messages": [{"role": "user", "content": "Hi"}], "input": "Hi", "tools": TOOLS, "stream": is_stream}
    return HttpRequest(path, json.dumps(body).encode(), is_stream=is_stream)


@pytest.mark.parametrize(("path", "response", "expected"), CASES.values(), ids=CASES)
async def test_a_forwarded_response_announces_a_return_if_it_calls_a_tool(send, path, response, expected):
    assert await send(response, http=forwarded(path, is_stream=isinstance(response, list))) == expected


@pytest.mark.parametrize(("path", "expected"), [(MESSAGES, 1), (RESPONSES, 1), (CHAT, 0)])
async def test_a_request_that_its_gateway_will_translate_is_expected_until_it_is_back(send, monkeypatch, path, expected):
    monkeypatch.setattr("roost.worker.core.agent_tasks.RESEND_S", 1000.0)
    assert await send({"error": "no such route"}, 404, http=forwarded(path)) == expected
    assert await send(chat({"content": "Hi"}), http=forwarded(CHAT)) == 0


async def test_so_does_a_generation_over_grpc(send):
    request = Chat((ChatMessage("user", "Hi"),), json.dumps({"tools": TOOLS}))
    assert await send(CASES["chat stream"][1], chat=request) == 1


async def test_background_work_announces_nothing(send):
    assert await send(chat(CALL), http=forwarded(CHAT), is_background=True) == 0


def test_a_tool_call_is_found_wherever_the_body_is_cut():
    body = json.dumps(chat(CALL), indent=4).encode()
    for at in range(len(body)):
        finder = ToolCallFinder()
        finder.feed(body[:at])
        finder.feed(body[at:])
        assert finder.is_found
