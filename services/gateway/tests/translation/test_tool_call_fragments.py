"""Every API gives the same tool calls for a stream, however its server numbers and repeats their fragments."""

import json

import pytest

from roost.gateway.translation.from_chat import ChatOutput
from roost.gateway.translation.responses_from_chat import ResponseBuilder
from roost.gateway.translation.responses_tools import ToolTable
from roost.relay.deltas import JoinedResponse
from roost.relay.sse import split_events, write_event


def fragment(name, arguments, **fields):
    return {**fields, "function": {"name": name, "arguments": arguments}}


STREAMS = {
    "as OpenAI": [fragment("f", '{"a"', index=0, id="1"), fragment(None, ": 1}", index=0), fragment("g", "{}", index=1, id="2")],
    "repeated": [fragment("f", '{"a"', index=0, id="1"), fragment("f", ": 1}", index=0, id="1"), fragment("g", "{}", index=1, id="2")],
    "one index": [fragment("f", {"a": 1}, index=0, id="1"), fragment("g", "{}", index=0, id="2")],
    "one index and no ids": [fragment("f", '{"a": 1}', index=0), fragment("g", "{}", index=0)],
    "no index": [fragment("f", '{"a"'), fragment(None, ": 1}"), fragment("g", "{}")],
    "one id and no index": [fragment("f", '{"a": 1}', id="1"), fragment("g", "{}", id="1")],
    "one index and a bare name": [fragment("f", '{"a": 1}', index=0), fragment("g", "", index=0), fragment(None, "{}", index=0)],
    "one id": [fragment("f", '{"a": 1}', index=0, id="1"), fragment("g", "{", index=1, id="1"), fragment(None, "}", index=1, id="1")],
}


def by_chat(events):
    response = JoinedResponse(is_chat=True)
    for event in events:
        response.add(event)
    calls = response.whole()["choices"][0]["message"]["tool_calls"]
    return [(call["id"], call["function"]["name"], json.loads(call["function"]["arguments"])) for call in calls]


def by_anthropic_and_ollama(events):
    output = ChatOutput("request")
    for event in events:
        output.read(event)
    return [(call.id, call.name, arguments) for call, arguments in output.complete_calls()]


def by_responses(events):
    builder = ResponseBuilder({}, ToolTable(), "request", 0)
    builder.feed(b"".join(map(write_event, events)))
    *_, (_, last) = split_events(builder.finish())
    return [(item["call_id"], item["name"], json.loads(item["arguments"])) for item in last["response"]["output"]]


@pytest.mark.parametrize("join", [by_chat, by_anthropic_and_ollama, by_responses])
@pytest.mark.parametrize("stream", STREAMS)
def test_calls_are_separate_whole_and_have_their_own_ids(stream, join):
    events = [{"choices": [{"delta": {"tool_calls": [each]}}]} for each in STREAMS[stream]]
    first, second = join([*events, {"choices": [{"delta": {}, "finish_reason": "tool_calls"}]}])
    assert (first[1:], second[1:]) == (("f", {"a": 1}), ("g", {}))
    assert first[0] != second[0]


def test_a_custom_tools_call_keeps_its_form():
    response = JoinedResponse(is_chat=True)
    for call in ({"id": "1", "type": "custom", "custom": {"name": "sh", "input": "l"}}, {"custom": {"input": "s"}}):
        response.add({"choices": [{"delta": {"tool_calls": [{"index": 0, **call}]}}]})
    assert response.whole()["choices"][0]["message"]["tool_calls"] == [
        {"id": "1", "type": "custom", "custom": {"name": "sh", "input": "ls"}}
    ]
