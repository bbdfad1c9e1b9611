"""Every API gives the same tool calls for a stream, however its server numbers and repeats their fragments."""

import json

import pytest

from roost.gateway.translation.anthropic_response import MessageWriter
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
    "interleaved": [fragment("f", '{"a"', index=0, id="1"), fragment("g", "{}", index=1, id="2"), fragment(None, ": 1}", index=0)],
    "no arguments": [fragment("f", '{"a": 1}', index=0, id="1"), fragment("g", "", index=1, id="2")],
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


def by_anthropic_stream(events):
    writer, blocks = MessageWriter("m", "request", ()), []
    for _, event in split_events(b"".join(writer.feed(write_event(each)) for each in events) + writer.finish()):
        if event["type"] == "content_block_start":
            blocks.append([event["content_block"]["id"], event["content_block"]["name"], ""])
        elif event["type"] == "content_block_delta":
            blocks[-1][2] += event["delta"]["partial_json"]
    return [(call_id, name, json.loads(arguments)) for call_id, name, arguments in blocks]


@pytest.mark.parametrize("join", [by_chat, by_anthropic_and_ollama, by_anthropic_stream, by_responses])
@pytest.mark.parametrize("stream", STREAMS)
def test_calls_are_separate_whole_and_have_their_own_ids(stream, join):
    events = [{"choices": [{"delta": {"tool_calls": [each]}}]} for each in STREAMS[stream]]
    if (stream, join) == ("no arguments", by_chat):
        events.append({"choices": [{"delta": {"tool_calls": [fragment(None, "{}", index=1)]}}]})  # the worker adds that
    first, second = join([*events, {"choices": [{"delta": {}, "finish_reason": "tool_calls"}]}])
    assert (first[1:], second[1:]) == (("f", {"a": 1}), ("g", {}))
    assert first[0] != second[0]


def test_anthropics_later_calls_stream_as_they_are_written():
    writer = MessageWriter("m", "request", ())
    for index, piece in ((0, '{"a": "one'), (0, '"}'), (1, '{"a": "two'), (1, "more"), (1, '"}'), (2, '{"a": "three')):
        event = {"choices": [{"delta": {"tool_calls": [fragment("f", piece, index=index, id=str(index))]}}]}
        *_, (_, last) = split_events(writer.feed(write_event(event)))
        assert (last["index"], last["delta"]["partial_json"]) == (index, piece)


def test_a_call_without_arguments_does_not_hold_back_the_next():
    writer = MessageWriter("m", "request", ())
    calls = [fragment("f", "", index=0, id="1"), fragment("g", '{"a"', index=1, id="2")]
    sent = writer.feed(write_event({"choices": [{"delta": {"tool_calls": calls}}]}))
    assert [event["delta"]["partial_json"] for _, event in split_events(sent) if "delta" in event] == ["{}", '{"a"']


def test_a_custom_tools_call_keeps_its_form():
    response = JoinedResponse(is_chat=True)
    for call in ({"id": "1", "type": "custom", "custom": {"name": "sh", "input": "l"}}, {"custom": {"input": "s"}}):
        response.add({"choices": [{"delta": {"tool_calls": [{"index": 0, **call}]}}]})
    assert response.whole()["choices"][0]["message"]["tool_calls"] == [
        {"id": "1", "type": "custom", "custom": {"name": "sh", "input": "ls"}}
    ]
