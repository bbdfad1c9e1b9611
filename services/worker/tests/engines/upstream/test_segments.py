"""Pausing a chat that reasons and calls tools, which a random model never does. The events have the form of llama.cpp's."""

import json

import pytest

from roost.relay.sse import DONE, split_events, write_event
from roost.worker.engines.upstream.generation_body import GenerationBody
from roost.worker.engines.upstream.segments import SegmentedResponse

USER = {"role": "user", "content": "hi"}
TOOLS = [{"type": "function", "function": {"name": "read"}}]
OPENING = {"role": "assistant", "content": None}
CALL = {"tool_calls": [{"index": 0, "id": "a", "type": "function", "function": {"name": "read", "arguments": "{"}}]}
ARGUMENTS = {"tool_calls": [{"index": 0, "function": {"arguments": "}"}}]}


def response_to(**fields):
    body = GenerationBody("/v1/chat/completions", json.dumps({"messages": [USER], "stream": True, **fields}).encode())
    return SegmentedResponse(body, 7, can_continue=body.can_continue(resumes_grammars=True), is_read_live=True)


def event(delta, reason=None, identity="first", **more):
    return write_event({"id": identity, "choices": [{"finish_reason": reason, "index": 0, "delta": delta}], **more})


def run_segment(response, limit, deltas, reason, *, prompt=10, identity="first"):
    """Play one call, whose last delta comes with its end. Return its request, and the events that were passed on."""
    request = {name: json.loads(bytes(value)) for name, value in response.begin(limit, is_last=False).items()}
    timings = {"cache_n": 0, "prompt_n": prompt, "predicted_n": limit if reason == "length" else len(deltas)}
    reads = [event(delta, identity=identity) for delta in (OPENING, *deltas)]
    reads[-1] += event({}, reason, identity, timings=timings) + DONE
    passed = b"".join(response.feed(data, is_end=False) for data in reads)
    return request, [data for _, data in split_events(passed) if data is not None]


def deltas_of(events):
    return [each["choices"][0]["delta"] for each in events]


def test_half_a_tool_call_is_held_back_and_generated_again_after_the_reasoning_and_text():
    response = response_to(tools=TOOLS, max_tokens=100)
    start = [{"reasoning_content": "I read."}, {"content": "Reading."}]
    _, first = run_segment(response, 20, [*start, CALL], "length")
    assert (response.is_paused, deltas_of(first)) == (True, [OPENING, *start])

    response.record_count(10 + 5)
    assert (response.tokens_left, response.generated_tokens) == (95, 20)
    request, second = run_segment(response, 40, [CALL, ARGUMENTS], "tool_calls", prompt=15, identity="second")
    assert request["messages"] == [USER, {"role": "assistant", "content": "Reading.", "reasoning_content": "I read."}]
    assert (response.is_paused, deltas_of(second)) == (False, [CALL, ARGUMENTS, {}])
    assert {each["id"] for each in second} == {"first"}
    assert (second[-1]["timings"]["prompt_n"], second[-1]["timings"]["predicted_n"]) == (10, 5 + 2)


def test_text_that_comes_with_the_end_of_a_segment_is_not_sent_because_it_may_begin_a_tag():
    response = response_to(tools=TOOLS)
    _, first = run_segment(response, 2, [{"content": "Now"}, {"content": "<tool"}], "length")
    assert (deltas_of(first), response.continued_text) == ([OPENING, {"content": "Now"}], "Now")


def test_a_response_that_has_only_begun_a_tool_call_starts_again():
    response = response_to(tools=TOOLS)
    first_request, _ = run_segment(response, 20, [CALL], "length")
    request, second = run_segment(response, 40, [CALL, ARGUMENTS], "tool_calls")
    assert (request["messages"], request["seed"], deltas_of(second)) == ([USER], first_request["seed"], [CALL, ARGUMENTS, {}])


def test_a_rerun_that_differs_ends_the_response_where_it_was_paused():
    response = response_to(grammar="root ::= [a-z]+")
    _, first = run_segment(response, 3, [{"content": "a"}, {"content": "b"}, {"content": "c"}], "length")
    response.begin(6, is_last=False)
    passed = response.feed(event(OPENING) + event({"content": "a"}) + event({"content": "x"}), is_end=False)
    rest = [data for _, data in split_events(passed) if data is not None]
    assert "".join(delta.get("content") or "" for delta in deltas_of(first + rest)) == "abc"
    assert (rest[-1]["choices"][0]["finish_reason"], passed.endswith(DONE), response.is_paused) == ("length", True, False)


def test_a_continuation_that_the_server_rejects_is_rerun():
    response = response_to()
    run_segment(response, 3, [{"content": "a"}, {"content": "b"}, {"content": "c"}], "length")
    response.begin(6, is_last=False)
    response.take_whole(400, b'{"error": {"message": "Assistant response prefill is incompatible with enable_thinking."}}')
    request, second = run_segment(response, 6, [{"content": letter} for letter in "abcd"], "stop")
    assert (request["messages"], deltas_of(second)) == ([USER], [{"content": "c"}, {"content": "d"}, {}])


@pytest.mark.parametrize(
    ("message", "may_be_damaged", "attempts"),
    [
        ("Context size has been exceeded.", False, 4),
        ("Compute error.", False, 1),
        ("Compute error.", True, 4),
        ("Failed to parse tools", True, 1),
    ],
)
def test_only_errors_of_the_cache_are_retried_and_only_a_few_times(message, may_be_damaged, attempts):
    response, count = response_to(), 0
    while not count or response.is_paused:
        count += 1
        response.begin(10, is_last=False, may_be_damaged=may_be_damaged)
        response.take_whole(500, json.dumps({"error": {"message": message}}).encode())
    assert count == attempts
