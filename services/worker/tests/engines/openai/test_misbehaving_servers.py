"""Unusual and broken responses of a model server."""

import json

import pytest
from server_calls import forward, text_of
from stub_model_server import CHUNK, FINISH, WHOLE, spec_of

from roost.cluster.errors import EngineFailed
from roost.relay.routes import HttpChunk, HttpRequest
from roost.worker.engines.upstream.request_body import UpstreamBody

JSON = "Content-Type: application/json\r\n"
DONE = "data: [DONE]\n\n"
FAILURES = ["error", "abort", "aborted", "cancelled", "canceled", "timeout", "network_error", "insufficient_system_resource", "unload"]


@pytest.fixture
def complete(stub, engine):
    """A function that has the server send a response, and returns the text that the caller gets."""

    async def run(headers, sent):
        model = await engine.load(spec_of(stub))
        stub.responses["/v1/completions"], stub.headers = (200, sent), headers
        return await text_of(forward(model))

    return run


def ending(**fields):
    return f"data: {json.dumps({'choices': [{'text': '', **fields}]})}\n\n"


UNUSUAL = {
    "two-lines": ("", 'data: {"choices": [{"text": " a",\ndata:  "finish_reason": "stop"}]}\n\n', " a"),
    "line-separators": ("", 'data: {"choices": [{"text": "a\u2028b\x85c"}]}\n\n' + FINISH, "a\u2028b\x85c"),
    "charset": ("Content-Type: text/event-stream; charset=iso-8859-1\r\n", CHUNK.replace(" a", "\u00e9") + FINISH, "\u00e9"),
    "byte-order-mark": ("Content-Type: text/plain\r\n", "\ufeff" + CHUNK + FINISH, " a"),
    "not-streamed": (JSON, WHOLE, " a"),
    "called-json": (JSON, "\n" + CHUNK + FINISH, " a"),
    "no-blank-lines": ("", (CHUNK + FINISH).replace("\n\n", "\n"), " a"),
    "cr": ("", (CHUNK + FINISH).replace("\n", "\r"), " a"),
    "json-lines": ("Content-Type: application/x-ndjson\r\n", (CHUNK + FINISH).replace("data: ", ""), " a"),
    "pings": ("", ": waiting\n\nevent: ping\ndata: now\n\n" + CHUNK + FINISH + "data: [DONE]", " a"),
    "empty-data": ("", "data:\n\n" + CHUNK + FINISH, " a"),
    "reason-on-every-chunk": ("", ending(text="a", finish_reason="stop") + ending(text="b", finish_reason="stop"), "ab"),
    "error-after-the-end": ("", CHUNK + FINISH + 'data: {"error": "late"}\n\n', " a"),
    "impossible-token": ("", 'data: {"choices": [{"text": " a", "logprobs": {"token_logprobs": [-Infinity]}}]}\n\n' + FINISH, " a"),
    "many-events": ("", ('data: {"choices": [], "padding": "%s"}\n\n' % ("x" * 1_000_000)) * 16 + CHUNK + FINISH, " a"),
    "unknown-reason": ("", CHUNK + ending(finish_reason="eos_token"), " a"),
}


@pytest.mark.parametrize(("headers", "sent", "text"), UNUSUAL.values(), ids=UNUSUAL)
async def test_an_unusual_stream_is_parsed_completely(complete, headers, sent, text):
    assert await complete(headers, sent) == text


MALFORMED = {
    "page": ("Content-Type: text/html\r\n", "<html>please log in</html>", "log in|HTML page"),
    "error-json": (JSON, '{"error": {"message": "no memory"}}', "no memory"),
    "error-line": ("", CHUNK + 'error: {"message": "no memory"}\n\n' + FINISH, "no memory"),
    "bare-error": ("", CHUNK + '{"error": {"message": "no memory"}}\n' + FINISH, "no memory"),
    "error-event": ("", CHUNK + 'event: error\ndata: {"message": "no memory"}\n\n' + FINISH, "no memory"),
    "error-code": ("", CHUNK + 'data: {"text": "no memory", "error_code": 50002}\n\n' + FINISH, "no memory"),
    "error-detail": ("", CHUNK + 'data: {"detail": "no memory"}\n\n' + FINISH, "no memory"),
    "error-in-choice": ("", CHUNK + ending(finish_reason="stop", error={"message": "no memory"}), "no memory"),
    "error-object": ("", CHUNK + 'data: {"object": "error", "message": "no memory"}\n\n' + FINISH, "no memory"),
    "error-message": ("", CHUNK + 'data: {"code": 500, "message": "no memory"}\n\n' + FINISH, "no memory"),
    "error-in-words": ("", CHUNK + "event: error\ndata: no memory\n\n" + FINISH, "no memory"),
    "error-after-early-reasons": ("", ending(text="a", finish_reason="stop") * 2 + 'data: {"error": "no memory"}\n\n', "no memory"),
    "list": ("", CHUNK + "data: [1]\n\n" + FINISH, "JSON"),
    "half-an-event": ("", CHUNK + "event: message\ndata: {half\n\n" + FINISH, "JSON"),
    "deep": ("", "data: " + "[" * 100_000 + "\n\n", "JSON"),
    "endless-lines": ("", ("data: " + "x" * 1_000_000 + "\n") * 16, r"\d+ bytes"),
    "broken-off": ("Content-Length: 9999\r\n", CHUNK, "closed the connection"),
    "early-end": ("", CHUNK + DONE, "complete"),
    "endless": ("", "data: " + "x" * 15_000_000, r"\d+ bytes"),
    "no-number": ("Content-Length: 1e9\r\n", "", "failed"),
    **{reason: ("", CHUNK + ending(finish_reason=reason) + DONE, reason) for reason in FAILURES},
    "upper-case-reason": ("", CHUNK + ending(finish_reason="TIMEOUT") + DONE, "(?i)timeout"),
}


@pytest.mark.parametrize(("headers", "sent", "words"), MALFORMED.values(), ids=MALFORMED)
async def test_a_malformed_response_is_an_error(complete, headers, sent, words):
    with pytest.raises(EngineFailed, match=words):
        await complete(headers, sent)


async def test_an_object_that_is_neither_a_completion_nor_an_error_is_relayed(stub, engine):
    model = await engine.load(spec_of(stub))
    stub.responses["/v1/completions"], stub.headers = (200, "{}"), JSON
    request = UpstreamBody(HttpRequest("/v1/completions", b"{}"), "tiny", spec_of(stub))
    assert [(event.status, event.body) async for event in model.forward(request, "", None) if type(event) is HttpChunk] == [(200, b"{}")]


@pytest.mark.parametrize("reason", FAILURES)
async def test_a_failed_generation_is_an_error_without_streaming_too(stub, engine, reason):
    model = await engine.load(spec_of(stub))
    stub.responses["/v1/completions"], stub.headers = (200, WHOLE.replace("stop", reason)), JSON
    with pytest.raises(EngineFailed, match=reason):
        await text_of(forward(model, is_stream=False))
