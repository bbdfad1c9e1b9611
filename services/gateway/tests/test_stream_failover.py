"""Joining a new attempt's stream to what the client has."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.gateway.forwarding.failover import RerunNeeded, StreamComplete, StreamFailover
from roost.gateway.http.errors import ApiError
from roost.relay.routes import HttpChunk, StreamFormat
from roost.relay.sse import DONE, split_events, write_event


def chat(*deltas, index=0, **fields):
    return b"".join(write_event({"choices": [{"index": index, "delta": delta}], **fields}) for delta in deltas)


def text(*pieces):
    return chat(*({"content": piece} for piece in pieces))


FINISH = write_event({"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})


def attempt(failover, events, **flags):
    return failover.accept(HttpChunk(events, is_stream=True, status=200, **flags))


def after(sent, stream_format=StreamFormat.OPENAI):
    failover = StreamFailover(stream_format, can_continue=True)
    attempt(failover, sent)
    return failover


def content(events):
    return "".join(data["choices"][0]["delta"].get("content", "") for _, data in split_events(events) if data)


@given(st.lists(st.text(min_size=1, max_size=4), min_size=1, max_size=8), st.data())
def test_a_rerun_may_split_the_same_text_in_any_way(pieces, data):
    whole, sent = "".join(pieces), text(*pieces[: data.draw(st.integers(1, len(pieces)))])
    cuts = [0, *sorted(data.draw(st.sets(st.integers(0, len(whole))))), len(whole)]
    rest = attempt(after(sent), text(*(whole[start:end] for start, end in itertools.pairwise(cuts))) + FINISH + DONE)
    assert content(sent + rest) == whole
    assert rest.endswith(FINISH + DONE)


@pytest.mark.parametrize(
    "rerun",
    [text("one", " too"), text("one") + FINISH, chat({"reasoning": "So"}), text("one") + DONE],
    ids=["other text", "shorter", "another field first", "no finish reason"],
)
def test_a_rerun_that_differs_ends_the_stream_with_an_error(rerun):
    with pytest.raises(ApiError) as raised:
        attempt(after(text("one", " two")), rerun)
    assert raised.value.code == "generation_interrupted"


def test_choices_of_a_rerun_may_interleave_differently():
    first, second = chat({"content": "a"}), chat({"content": "x"}, index=1)
    assert attempt(after(first + second), second + chat({"content": "y"}, index=1) + first) == chat({"content": "y"}, index=1)


def test_only_plain_text_is_offered_for_continuation_however_long():
    assert after(text(*["word "] * 2000)).sent_text() == ("word " * 2000, 2000)
    assert after(text("a") + chat({"reasoning_content": "b"})).sent_text() == ("", 0)


def test_a_continuation_counts_the_earlier_text_as_output():
    usage = write_event(
        {"choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 8}}}
    )
    *_, (_, last) = split_events(attempt(after(text("one", " two")), text(" three") + FINISH + usage, is_continuation=True))
    assert last["usage"] == {"prompt_tokens": 7, "completion_tokens": 3, "prompt_tokens_details": {"cached_tokens": 7}}


def test_a_continuation_that_starts_again_is_never_sent():
    failover = after(text("one", " two"))
    assert attempt(failover, text("one"), is_continuation=True) == b""
    with pytest.raises(RerunNeeded):
        failover.accept(HttpChunk(text(" two"), is_stream=True))
    assert failover.sent_text() == ("", 0)


def test_a_stream_that_the_client_has_whole_is_not_run_again():
    with pytest.raises(StreamComplete):
        after(text("a") + FINISH + DONE).sent_text()


def test_a_rerun_of_typed_events_keeps_the_ids_that_the_client_has():
    def events(item_id, *deltas):
        added = write_event({"type": "added", "item": {"id": item_id}}, "added")
        return added + b"".join(write_event({"type": "delta", "item_id": item_id, "delta": delta}, "delta") for delta in deltas)

    sent = events("old", "a")
    assert sent + attempt(after(sent, StreamFormat.RESPONSES), events("new", "a", "b")) == events("old", "a", "b")
    with pytest.raises(ApiError):
        attempt(after(sent, StreamFormat.RESPONSES), events("new", "x"))


def test_tokens_without_text_count_across_failovers():
    failover = after(b"")
    attempt(failover, text("a"), tokens=3)
    assert failover.sent_text() == ("a", 3)
    attempt(failover, text("a"), tokens=3)  # a rerun
    failover.accept(HttpChunk(text("b"), 2, is_stream=True))
    assert failover.sent_text() == ("ab", 5)
    usage = write_event({"choices": [], "usage": {"prompt_tokens": 15, "completion_tokens": 2}})
    attempt(failover, text("c"), tokens=2, is_continuation=True)
    assert failover.sent_text() == ("abc", 7)
    [(_, last)] = split_events(failover.accept(HttpChunk(usage, is_stream=True)))
    assert last["usage"] == {"prompt_tokens": 10, "completion_tokens": 7}
