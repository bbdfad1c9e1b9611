"""Responses that vLLM or SGLang has ended at a limit: which of them were cut for lack of KV cache, and what their clients get."""

import json

import pytest

from roost.cluster.errors import ResponseCut
from roost.cluster.model_spec import MAX_CONTEXT_TOKENS, ModelSpec
from roost.cluster.models.auto_size import AutoSize
from roost.relay.routes import CHAT, COMPLETIONS, MESSAGES, RESPONSES, HttpChunk, HttpRequest
from roost.relay.sse import DONE, split_events, write_event
from roost.worker.context.cut_responses import HeldEnding
from roost.worker.context.request_fit import RequestFit, ResponseEnd
from roost.worker.core.memory.growth import paged_need
from roost.worker.engines.interface import Resume
from roost.worker.engines.upstream.request_body import UpstreamBody

CACHE, CONTEXT = 40_000, 100_000
SIZE = AutoSize(CACHE, 1, 0, 1, CONTEXT, CONTEXT, 16_384)
SPEC = ModelSpec("m", "command", "hf:some/model", preset="vllm", max_tokens=MAX_CONTEXT_TOKENS, auto_size=SIZE)


def request(route=CHAT, *, can_continue=True, is_deterministic=False, **fields):
    http = HttpRequest(route.path, json.dumps(fields).encode(), can_continue=can_continue, is_deterministic=is_deterministic)
    return UpstreamBody(http, "m", SPEC)


@pytest.mark.parametrize(
    ("fields", "ending", "cache_tokens", "cut_tokens"),
    [
        ({"max_tokens": 60_000}, ResponseEnd(10_000, 30_000), CACHE, CACHE),
        ({}, ResponseEnd(10_000, 29_500), CACHE, 39_500),
        ({"max_tokens": 30_000}, ResponseEnd(10_000, 30_000), CACHE, 0),
        ({"max_tokens": 60_000}, ResponseEnd(10_000, 2048), CACHE, 0),
        ({"max_tokens": 95_000}, ResponseEnd(10_000, 89_999), CONTEXT, 0),
        ({"max_tokens": 20_000, "n": 4}, ResponseEnd(10_000, 80_000, 4), CACHE, 0),
        ({"max_tokens": 35_000, "n": 4}, ResponseEnd(10_000, 60_000, 1), CACHE, CACHE),
        ({"max_tokens": 16, "prompt": ["a", "b"]}, ResponseEnd(70_000, 32, 2), CACHE, 0),
        ({"max_tokens": 35_000, "prompt": ["a", "b"]}, ResponseEnd(11_000, 30_100, 1), CACHE, CACHE),
    ],
    ids=["cache", "no limit", "own limit", "server's limit", "context", "choices", "cut choice", "batch", "cut batch"],
)
def test_only_an_ending_that_a_larger_cache_would_avoid_is_a_cut(fields, ending, cache_tokens, cut_tokens):
    assert RequestFit(request(COMPLETIONS, **fields), 0).cut_tokens(SIZE, cache_tokens, ending) == cut_tokens


def test_a_lowered_limit_cuts_too_and_the_next_attempt_has_the_whole_one():
    body = request(max_tokens=80_000)
    fit = RequestFit(body, 0)
    assert fit.gives_up_wish(SPEC, "This model's maximum context length is 20000 tokens. However, you requested 80000 output tokens")
    ending = ResponseEnd(100, body.max_tokens)
    assert fit.cut_tokens(SIZE, CACHE, ending) == 20_100
    need = fit.need_after_cut(SIZE, ending, 20_100, 0)
    assert 20_100 < need.required < 25_000
    assert (need.likely, body.given("max_tokens")) == (80_100, 80_000)


def test_a_limit_beyond_the_context_wishes_for_all_of_it():
    need = paged_need(SIZE, 1000, CONTEXT, is_counted=True)
    assert (need.required, need.likely) == (1000 + SIZE.response_tokens, CONTEXT)


def text(content, reason=None, index=0, **delta):
    return write_event({"choices": [{"index": index, "delta": {"content": content, **delta}, "finish_reason": reason}]})


def usage(prompt_tokens, completion_tokens):
    return write_event({"choices": [], "usage": {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens}}) + DONE


class Client:
    def __init__(self, body, earlier=None):
        self.ending, self.chunks = HeldEnding(body, earlier), []

    def add(self, *chunks):
        self.chunks += filter(None, chunks)

    def stream(self, first, *later, is_continuation=False):
        self.add(self.ending.take(HttpChunk(first, 1, is_stream=True, status=200, is_continuation=is_continuation)))
        self.add(*[self.ending.take(HttpChunk(each, 1, is_stream=True)) for each in later])

    def cut(self, tokens, *, can_continue=True):
        self.add(self.ending.drop())
        return self.ending.next_start(tokens, "weights", can_continue=can_continue)

    @property
    def body(self):
        return b"".join(chunk.body for chunk in self.chunks)

    @property
    def seen(self):
        """Its text, its finish reasons and its usage."""
        events = [data for _, data in split_events(self.body) if data]
        choices = [choice for data in events for choice in data["choices"]]
        content = "".join(choice["delta"].get("content", "") for choice in choices)
        counts = [tuple(data["usage"].values()) for data in events if "usage" in data]
        return content, [choice["finish_reason"] for choice in choices if choice["finish_reason"]], counts


def test_a_real_ending_arrives_unchanged():
    client, events = Client(request()), (text('finish_reason": "length"'), text("b") + text("c", "length"), usage(5, 3))
    client.stream(*events)
    assert client.body == events[0] + text("b")
    client.add(*client.ending.release())
    assert client.body == b"".join(events)


@pytest.mark.parametrize("earlier", [None, Resume(4, text="Zero")], ids=["first worker", "after a failover"])
def test_a_stream_that_is_cut_twice_is_one_response(earlier):
    client, (before, tokens) = Client(request(), earlier), ("Zero", 4) if earlier else ("", 0)
    client.stream(text("a"), text("b", "length"), usage(5 + tokens, 2), is_continuation=bool(earlier))
    assert client.cut(tokens + 2) == Resume(tokens + 2, text=f"{before}ab", fingerprint="weights")
    client.stream(text("c"), text("d", "length") + usage(7 + tokens, 2), is_continuation=True)
    assert client.cut(tokens + 4).text == f"{before}abcd"
    client.stream(text("e"), text("f", "stop"), usage(9 + tokens, 2), is_continuation=True)
    client.add(*client.ending.release())
    assert client.seen == ("abcdef", ["stop"], [(5 + tokens, 6)])
    assert (client.body.count(DONE), [chunk.status for chunk in client.chunks if chunk.status]) == (1, [200])


def test_a_repeatable_stream_with_reasoning_is_rerun_and_must_repeat_itself():
    def cut_client():
        client = Client(request(is_deterministic=True))
        client.stream(text("", reasoning="hm"), text("a", "length"), usage(5, 2))
        assert client.cut(2) is None
        return client

    client = cut_client()
    client.stream(text("", reasoning="hm"), text("a"), text("b", "stop"), usage(5, 3))
    assert client.seen == ("ab", ["stop"], [(5, 3)])
    with pytest.raises(ResponseCut):
        cut_client().stream(text("", reasoning="ah"))


@pytest.mark.parametrize(
    ("route", "first", "last"),
    [
        (CHAT, text("", reasoning="hm"), text("a", "length")),
        (MESSAGES, write_event({"type": "message_start"}), write_event({"type": "message_delta", "delta": {"stop_reason": "max_tokens"}})),
        (RESPONSES, write_event({"type": "response.created"}), write_event({"incomplete_details": {"reason": "max_output_tokens"}})),
    ],
)
def test_any_other_stream_fails_without_its_false_ending(route, first, last):
    client = Client(request(route))
    client.stream(first, last, DONE)
    assert client.ending.choices_at_limit == 1
    with pytest.raises(ResponseCut):
        client.cut(2)
    assert not any(word in client.body for word in (b"length", b"max_", b"DONE"))


def test_a_server_that_rejects_the_continuation_fails_the_stream():
    client = Client(request())
    client.stream(text("a"), text("b", "length"))
    client.cut(2)
    with pytest.raises(ResponseCut):
        client.ending.take(HttpChunk(b"{}", status=400))


def test_other_choices_go_on_while_one_ending_is_held():
    client = Client(request(n=2))
    client.stream(text("a"), text("b", "length"), text("c", index=1))
    assert client.seen == ("ac", [], [])
