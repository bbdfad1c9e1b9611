"""Pausing a chat that reasons and calls tools, at events that a real server cannot be stopped at. They have the form of llama.cpp's."""

import json
from unittest.mock import Mock

import pytest

from roost.relay.sse import DONE, split_events, write_event
from roost.worker.engines.upstream.generation_body import GenerationBody
from roost.worker.engines.upstream.segments import SegmentedResponse
from roost.worker.kvcache.admission import Allowance

USER = {"role": "user", "content": "hi"}
TOOLS = [{"type": "function", "function": {"name": "read"}}]
OPENING = {"role": "assistant", "content": None}
CALL = {"tool_calls": [{"index": 0, "id": "a", "type": "function", "function": {"name": "read", "arguments": "{"}}]}
ARGUMENTS = {"tool_calls": [{"index": 0, "function": {"arguments": "}"}}]}


def response_to(*, prefers_rerun=False, **fields):
    body = GenerationBody("/v1/chat/completions", json.dumps({"messages": [USER], "stream": True, **fields}).encode())
    return SegmentedResponse(body, 7, can_continue=body.can_continue(resumes_grammars=True), is_read_live=True, prefers_rerun=prefers_rerun)


def space_of(limit, *, has_call_space=False, can_go_on=True):
    allowance = Allowance(0, 0, limit, context=1000, is_last=False, is_watched=True)
    return Mock(allowance=allowance, **{"start_tool_call.return_value": has_call_space, "can_go_on.return_value": can_go_on})


def event(delta, reason=None, identity="first", **more):
    return write_event({"id": identity, "choices": [{"finish_reason": reason, "index": 0, "delta": delta}], **more})


def events_in(passed):
    return [data for _, data in split_events(passed) if data is not None]


def run_segment(response, limit, deltas, reason, *, prompt=10, identity="first", **space):
    """Play one call, whose last delta comes with its end. Return its request, and the events that were passed on."""
    request = {name: json.loads(bytes(value)) for name, value in response.begin(space_of(limit, **space)).items()}
    timings = {"cache_n": 0, "prompt_n": prompt, "predicted_n": limit if reason == "length" else len(deltas)}
    reads = [event(delta, identity=identity) for delta in (OPENING, *deltas)]
    reads[-1] += event({}, reason, identity, timings=timings) + DONE
    return request, events_in(b"".join(response.feed(data, is_end=False) for data in reads))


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
    response.begin(space_of(6))
    passed = response.feed(event(OPENING) + event({"content": "a"}) + event({"content": "x"}), is_end=False)
    rest = [data for _, data in split_events(passed) if data is not None]
    assert "".join(delta.get("content") or "" for delta in deltas_of(first + rest)) == "abc"
    assert (rest[-1]["choices"][0]["finish_reason"], passed.endswith(DONE), response.is_paused) == ("length", True, False)


def test_a_seeded_response_is_rerun_and_continued_only_if_the_rerun_differs():
    response = response_to(prefers_rerun=True, seed=5, max_tokens=50)
    run_segment(response, 3, [{"content": letter} for letter in "abc"], "length")
    request, second = run_segment(response, 5, [{"content": letter} for letter in "abcde"], "length")
    assert (request["messages"], request["seed"], deltas_of(second)) == ([USER], 5, [{"content": "c"}, {"content": "d"}])

    response.begin(space_of(9))
    passed = response.feed(event(OPENING) + event({"content": "a"}) + event({"content": "x"}), is_end=False)
    assert (passed, response.is_paused, response.broken, response.tokens_left) == (b"", True, None, 46)
    request, last = run_segment(response, 9, [{"content": "y"}], "stop")
    assert (request["messages"], deltas_of(last)) == ([USER, {"role": "assistant", "content": "abcd"}], [{"content": "y"}, {}])


def test_a_continuation_that_the_server_rejects_is_rerun():
    response = response_to()
    run_segment(response, 3, [{"content": "a"}, {"content": "b"}, {"content": "c"}], "length")
    response.begin(space_of(6))
    response.take_whole(400, b'{"error": {"message": "Assistant response prefill is incompatible with enable_thinking."}}')
    request, second = run_segment(response, 6, [{"content": letter} for letter in "abcd"], "stop")
    assert (request["messages"], deltas_of(second)) == ([USER], [{"content": "c"}, {"content": "d"}, {}])


@pytest.mark.parametrize(
    ("message", "may_be_damaged", "attempts"),
    [
        ("Context size has been exceeded.", False, 4),
        ("Invalid input batch.", False, 4),
        ("Compute error.", False, 1),
        ("Compute error.", True, 4),
        ("Failed to parse tools", True, 1),
    ],
)
def test_only_errors_of_the_cache_are_retried_and_only_a_few_times(message, may_be_damaged, attempts):
    response, count = response_to(), 0
    while not count or response.is_paused:
        count += 1
        response.begin(space_of(10), may_be_damaged=may_be_damaged)
        response.take_whole(500, json.dumps({"error": {"message": message}}).encode())
    assert count == attempts


@pytest.mark.parametrize("has_failed", [False, True])
def test_the_usage_counts_tokens_without_an_event_and_none_that_a_continued_prompt_adds(has_failed):
    response = response_to(tools=TOOLS)
    response.begin(space_of(0))
    for delta, tokens in [({"reasoning_content": "I read."}, 2), ({"content": "Now"}, 5), (CALL, 9), (ARGUMENTS, 10)]:
        response.feed(event(delta, timings={"cache_n": 0, "prompt_n": 10, "predicted_n": tokens}), is_end=False)
    if has_failed:
        response.feed(write_event({"error": {"message": "Context size has been exceeded."}}), is_end=False)
    else:
        response.interrupt()
    response.record_count(10 + 6)
    _, second = run_segment(response, 40, [CALL, ARGUMENTS], "tool_calls", prompt=16)
    assert (second[-1]["timings"]["prompt_n"], second[-1]["timings"]["predicted_n"]) == (10, 5 + 2)


def test_a_prefill_that_is_paused_twice_reports_the_time_and_the_tokens_of_all_three_parts():
    response = response_to()
    for cached in (0, 1000):
        response.begin(space_of(0))
        progress = {"total": 3000, "cache": cached, "processed": cached + 1000, "time_ms": 10_000}
        response.feed(event(OPENING, prompt_progress=progress), is_end=False)
        response.interrupt()
    assert response.earlier_prefill_s == 20
    response.begin(space_of(0))
    last = {"cache_n": 2000, "prompt_n": 1000, "prompt_ms": 10_000, "predicted_n": 1}
    passed = response.feed(event({"content": "a"}) + event({}, "stop", timings=last) + DONE, is_end=True)
    timings = events_in(passed)[-1]["timings"]
    assert (timings["cache_n"], timings["prompt_n"], timings["prompt_ms"]) == (0, 3000, 30_000)


def test_a_held_tool_call_is_passed_on_as_soon_as_it_has_its_space():
    response, space = response_to(tools=TOOLS), space_of(0)
    response.begin(space)
    assert deltas_of(events_in(response.feed(event(OPENING) + event(CALL), is_end=False))) == [OPENING]
    space.start_tool_call.return_value = True
    assert deltas_of(events_in(response.feed(event(ARGUMENTS), is_end=False))) == [CALL, ARGUMENTS]


def test_a_response_that_can_get_no_more_space_ends_at_its_length_with_the_call_so_far():
    response = response_to(tools=TOOLS)
    _, passed = run_segment(response, 20, [CALL], "length", can_go_on=False)
    assert (response.is_paused, deltas_of(passed), passed[-1]["choices"][0]["finish_reason"]) == (False, [OPENING, CALL, {}], "length")


@pytest.mark.parametrize("asked", [{}, {"timings_per_token": True, "return_progress": True}])
def test_the_counts_and_the_progress_reach_only_a_client_that_has_asked_for_them(asked):
    response, space = response_to(**asked), space_of(0)
    response.begin(space)
    progress = event(OPENING, prompt_progress={"total": 10, "cache": 0, "processed": 5})
    text = event({"content": ',"timings":{}'}, timings={"cache_n": 4, "prompt_n": 6, "predicted_n": 3})
    passed = events_in(response.feed(progress + text, is_end=False))
    assert (len(passed), "timings" in passed[-1]) == (1 + bool(asked), bool(asked))
    assert deltas_of(passed)[-1] == {"content": ',"timings":{}'}
    space.record_progress.assert_called_with(10, 3, 0.0)


def test_a_pause_between_the_finish_reason_and_the_end_of_the_stream_does_not_end_the_response_twice():
    response = response_to()
    response.begin(space_of(0))
    timings = {"cache_n": 0, "prompt_n": 10, "predicted_n": 1}
    first = response.feed(event({"content": "a"}, timings=timings), is_end=False) + response.feed(event({}, "stop"), is_end=False)
    response.interrupt()
    _, second = run_segment(response, 20, [], "stop")
    assert deltas_of(events_in(first) + second) == [{"content": "a"}, {}]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("drawn_again", "expected"), [("\n", "One\n"), ("\n\n", "One"), ("", "One")])
def test_withheld_text_is_generated_again_but_never_as_a_stop_string(stream, drawn_again, expected):
    def play(text, prompt, tokens):
        request = response.begin(space_of(0, can_go_on=False))
        timings = {"cache_n": 0, "prompt_n": prompt, "predicted_n": tokens}
        reads = [event(OPENING), event({"content": text}, timings=timings | {"predicted_n": 1})]
        reads.append(event({}, "length", timings=timings) + write_event({"choices": [], "usage": {"completion_tokens": tokens}}) + DONE)
        return "stop" in request, events_in(b"".join(response.feed(data, is_end=False) for data in reads))

    response = response_to(stop=["\n\n"], max_tokens=2, stream=stream)
    (has_stop, first), (tail_has_stop, second) = play("One", 10, 2), play(drawn_again, 11, 1)
    assert (has_stop, tail_has_stop, response.is_paused, response.broken) == (True, False, False, None)
    results = first + second if stream else [json.loads(response.whole)]
    choices = [choice for each in results for choice in each["choices"]]
    assert "".join(choice["delta" if stream else "message"].get("content") or "" for choice in choices) == expected
    assert [choice["finish_reason"] for choice in choices if choice["finish_reason"]] == ["length"]


def counted(delta, tokens, reason=None):
    return event(delta, reason, timings={"cache_n": 0, "prompt_n": 10, "predicted_n": tokens})


def ended_with_a_withheld_token(space, *last, **fields):
    """Return a response of 3 tokens that awaits its tail, and the events that it has passed on."""
    response = response_to(stop=["\n\n"], **fields)
    response.begin(space)
    reads = [event(OPENING), counted({"content": "One"}, 1), *last, counted({}, 3, "length") + DONE]
    return response, b"".join(response.feed(data, is_end=False) for data in reads)


def test_a_tail_also_generates_the_text_that_the_server_has_sent_only_with_its_ending():
    response, first = ended_with_a_withheld_token(None, event({"content": "<"}))
    request, second = run_segment(response, 0, [{"content": "<a\n"}], "length")
    assert (request["messages"][-1]["content"], request["n_predict"]) == ("One", 2)
    assert deltas_of(events_in(first) + second) == [OPENING, {"content": "One"}, {"content": "<a\n"}, {}]


def test_a_tail_that_is_paused_begins_again():
    response, _ = ended_with_a_withheld_token(space_of(0, can_go_on=False), max_tokens=3)
    response.begin(space_of(0))
    assert response.feed(counted({"content": "a"}, 1), is_end=False) == b""
    response.interrupt()
    assert (response.is_paused, response.awaits_tail) == (True, False)
    request, second = run_segment(response, 0, [{"content": "a"}, {"content": "\n"}], "length")
    assert (request["n_predict"], deltas_of(second)) == (2, [{"content": "a"}, {"content": "\n"}, {}])


def test_a_tail_whose_rerun_differs_ends_the_response_at_once_as_the_server_did():
    response, _ = ended_with_a_withheld_token(None, grammar="root ::= [^.]+")
    response.begin(None)
    passed = response.feed(event(OPENING) + counted({"content": "Two"}, 1), is_end=False)
    assert (deltas_of(events_in(passed)), passed.endswith(DONE), response.is_over, response.broken) == ([{}], True, True, None)


def test_a_server_that_does_not_count_each_token_still_streams_with_stop_strings():
    response = response_to(stop=["\n\n"])
    response.begin(None)
    for text in "ab":
        assert deltas_of(events_in(response.feed(event({"content": text}), is_end=False))) == [{"content": text}]
    passed = response.feed(counted({}, 2, "length") + DONE, is_end=False)
    assert (passed.endswith(DONE), response.is_paused) == (True, False)
