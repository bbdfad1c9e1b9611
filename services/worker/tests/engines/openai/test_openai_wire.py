"""Parsing the response variants of OpenAI-compatible servers."""

import itertools

import pytest
from completion_events import read_event
from engine_subjects import openai_spec

from roost.cluster.errors import EngineFailed, InvalidField, NoCapacity
from roost.flow.config import DEFAULT_TIMEOUT_S
from roost.worker.engines.interface import Finished, FinishReason, Sampling
from roost.worker.engines.openai.chunks import Chunk, ChunkParser
from roost.worker.engines.openai.wire import ResponseParser, listed_models, request_body
from roost.worker.engines.upstream.errors import error_for_status, error_text, retry_after_s
from roost.worker.engines.upstream.server import Server

SPEC = openai_spec("http://10.0.0.1:8000")


def chunk(text: str, finish: str = "null") -> str:
    return f'{{"choices": [{{"text": "{text}", "finish_reason": {finish}}}]}}'


def read(events: list[str], sampling: Sampling) -> tuple[str, Finished]:
    result = ResponseParser("remote", sampling)
    text = ""
    for event in [*events, "[DONE]"]:
        for read_chunk in read_event(event):
            if not result.is_over:
                text += "".join(token.text for token in result.take(read_chunk))
    return text, result.finished()


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (chunk(" hi"), [Chunk(text=" hi")]),
        (chunk("", '"length"'), [Chunk(finish_reason="length")]),
        ('{"choices": []}', [Chunk()]),
        ('{"choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": 2}}', [Chunk(prompt_tokens=9, completion_tokens=2)]),
        ('{"choices": [{"text": null}], "usage": null}', [Chunk()]),
        ('{"choices": 3}', [Chunk()]),
        (chunk("", '"MAX_TOKENS"'), [Chunk(finish_reason="length")]),
        (chunk("", '""'), [Chunk()]),
        (chunk("", "7"), [Chunk()]),
        ('{"choices": [{"delta": {"role": "assistant", "content": " hi"}}]}', [Chunk(text=" hi")]),
        ('{"choices": [{"message": {"content": " hi"}, "finish_reason": "stop"}]}', [Chunk(text=" hi", finish_reason="stop")]),
        ('{"choices": [{"delta": {}, "message": {"content": "all of it"}}]}', [Chunk()]),
        ('{"choices": [{"delta": {"content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}}]}', [Chunk(text="ab")]),
        ("{}", [Chunk()]),
    ],
)
def test_an_event_of_the_stream_is_read(data: str, expected: list[Chunk]) -> None:
    assert list(read_event(data)) == expected


@pytest.mark.parametrize("count", ["-1", "true", '"7"', "1.5", "NaN", "Infinity", "1e400", "99999999999999999999", "null", "[]"])
def test_an_invalid_token_count_is_ignored(count: str) -> None:
    (chunk_read,) = read_event(f'{{"choices": [], "usage": {{"prompt_tokens": {count}, "completion_tokens": {count}}}}}')
    assert (chunk_read.prompt_tokens, chunk_read.completion_tokens) == (-1, -1)


@pytest.mark.parametrize("size", [1, 2, 3, 7, 1000])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_events_are_read_however_their_bytes_arrive(size: int, end: str) -> None:
    lines = [f"data: {chunk('a')}", "", 'data: {"choices":', 'data: [{"text": "\u2028é"}]}', "", f"data: {chunk('last')}"]
    sent, parser = ("\ufeff" + end.join(lines)).encode(), ChunkParser()
    for at in range(0, len(sent) + size, size):
        parser.feed(sent[at : at + size])
    assert (parser.broken, [one.text for one in parser.take()]) == (None, ["a", "\u2028é", "last"])


def test_text_usage_and_reason_are_read_in_any_order() -> None:
    usage = '{"choices": [], "usage": {"prompt_tokens": 4}}'
    assert read([usage, chunk(" a"), chunk(" b", '"stop"')], Sampling(max_tokens=9)) == (" a b", Finished(FinishReason.STOP, 4))


def test_a_finish_reason_on_every_chunk_loses_no_text() -> None:
    events = [chunk(text, '"stop"') for text in ("a ", "b ", "c ", "d")]
    assert read(events, Sampling(max_tokens=9)) == ("a b c d", Finished(FinishReason.STOP))
    assert read(events, Sampling(max_tokens=9, stop=("c d",)))[0] == "a b "


def test_a_stream_that_ends_with_all_its_tokens_and_no_reason_ended_by_length() -> None:
    assert read([chunk("a"), chunk("b")], Sampling(max_tokens=2)) == ("ab", Finished(FinishReason.LENGTH))


def test_a_stream_that_ends_early_without_a_reason_has_failed() -> None:
    with pytest.raises(EngineFailed, match="before the text was complete"):
        read([chunk("a")], Sampling(max_tokens=2))


def test_output_is_truncated_when_the_server_ignores_max_tokens() -> None:
    assert read([chunk("a"), chunk("b"), chunk("c")], Sampling(max_tokens=2)) == ("ab", Finished(FinishReason.LENGTH))


USAGE = '{{"choices": [], "usage": {{"prompt_tokens": 5, "completion_tokens": {}}}}}'


@pytest.mark.parametrize("stop", [(), ("!",)])
def test_chunks_smaller_than_a_token_lose_no_text(stop: tuple[str, ...]) -> None:
    events = [*map(chunk, "one two three"), chunk("", '"stop"'), USAGE.format(3)]
    assert read(events, Sampling(max_tokens=3, stop=stop)) == ("one two three", Finished(FinishReason.STOP, 5, 3))


def test_final_usage_reveals_a_server_that_ignores_max_tokens() -> None:
    events = [*map(chunk, "abcde"), chunk("", '"stop"'), USAGE.format(5)]
    assert read(events, Sampling(max_tokens=3)) == ("abc", Finished(FinishReason.LENGTH, 5, 5))


def test_a_stream_that_ignores_max_tokens_is_not_read_forever() -> None:
    result = ResponseParser("remote", Sampling(max_tokens=3))
    pieces = itertools.takewhile(lambda _: not result.is_over, itertools.repeat(Chunk(" word")))
    text = "".join(token.text for piece in pieces for token in result.take(piece))
    assert (text, result.finished().reason) == (" word word word", FinishReason.LENGTH)


def test_the_servers_token_count_is_used_for_multi_token_chunks() -> None:
    usage = '{"choices": [], "usage": {"prompt_tokens": 5, "completion_tokens": 8}}'
    events = [chunk("one two three four"), chunk(" five six seven eight", '"length"'), usage]
    assert read(events, Sampling(max_tokens=8)) == ("one two three four five six seven eight", Finished(FinishReason.LENGTH, 5, 8))


def test_a_stream_that_counts_all_its_tokens_and_gives_no_reason_ended_by_length() -> None:
    usage = '{"choices": [], "usage": {"prompt_tokens": 5, "completion_tokens": 8}}'
    assert read([chunk("all of it"), usage], Sampling(max_tokens=8)) == ("all of it", Finished(FinishReason.LENGTH, 5, 8))


def counted(text: str, tokens: int, finish: str = "null") -> str:
    return (
        f'{{"choices": [{{"text": "{text}", "finish_reason": {finish}}}], "usage": {{"prompt_tokens": 5, "completion_tokens": {tokens}}}}}'
    )


@pytest.mark.parametrize(
    "events",
    [
        [counted("a", 1), counted("b", 2), counted("c", 3), counted("", 3, '"length"')],
        [counted("abc", 3, '"length"')],
        [counted("ab", 2), counted("c", 3)],
    ],
    ids=["each", "at-once", "two-at-once"],
)
def test_text_with_a_token_count_is_not_mistaken_for_exceeding_max_tokens(events: list[str]) -> None:
    assert read(events, Sampling(max_tokens=3)) == ("abc", Finished(FinishReason.LENGTH, 5, 3))


def test_a_count_beyond_max_tokens_reveals_that_the_server_ignores_the_limit() -> None:
    assert read([counted("ab", 2), counted("cd", 4), counted("ef", 6)], Sampling(max_tokens=4))[0] == "abcd"


@pytest.mark.parametrize(
    ("parts", "text"),
    [
        (["\\ud83d", "\\ude00!"], "\U0001f600!"),
        (["a\\ud83d", "b"], "a\ufffdb"),
        (["a\\ude00"], "a\ufffd"),
        (["a\\ud83d"], "a\ufffd"),
        (["\\ud83d\\ude00"], "\U0001f600"),
    ],
)
def test_split_characters_are_joined_or_replaced(parts: list[str], text: str) -> None:
    assert read([*map(chunk, parts), chunk("", '"stop"')], Sampling(max_tokens=9))[0] == text


def test_filtered_output_finishes_with_the_content_filter_reason() -> None:
    assert read([chunk("a"), chunk("", '"content_filter"')], Sampling(max_tokens=9)) == ("a", Finished(FinishReason.CONTENT_FILTER))


def test_output_is_cut_at_stop_strings_that_the_server_ignores() -> None:
    sampling = Sampling(max_tokens=9, stop=("b c",))
    assert read([chunk("a "), chunk("b "), chunk("c "), chunk("d", '"length"')], sampling) == ("a ", Finished(FinishReason.STOP))


@pytest.mark.parametrize(
    ("status", "message", "error"),
    [
        (400, "request exceeds the available context size", InvalidField("prompt", "")),
        (400, "top_k is negative", InvalidField("request", "")),
        (413, "", InvalidField("prompt", "")),
        (422, "temperature", InvalidField("request", "")),
        (401, "no key", EngineFailed("remote", "")),
        (403, "", EngineFailed("remote", "")),
        (404, "no such model", EngineFailed("remote", "")),
        (404, "This is a chat model. Did you mean to use v1/chat/completions?", InvalidField("request", "")),
        (429, "slow down", NoCapacity("", 3.0)),
        (529, "Overloaded", NoCapacity("", 3.0)),
        (503, "loading", NoCapacity("", 3.0)),
        (500, "", EngineFailed("remote", "")),
        (500, "input (602 tokens) is too large to process", InvalidField("prompt", "")),
        (500, "image input is not supported - hint: ...", InvalidField("request", "")),
        (500, "Failed to parse tools: Missing tool function", InvalidField("request", "")),
        (500, "Failed to parse input at pos 12", EngineFailed("remote", "")),  # what the model wrote
        (501, "This server does not support completions", InvalidField("request", "")),
    ],
)
def test_an_http_status_maps_to_the_error_that_identifies_the_responsible_party(status: int, message: str, error: Exception) -> None:
    result = error_for_status(SPEC, status, message, 3.0)
    assert type(result) is type(error)
    assert f"{status}" in str(result)
    assert message in str(result)
    assert getattr(result, "field", None) == getattr(error, "field", None)
    assert getattr(result, "retry_after_s", None) == getattr(error, "retry_after_s", None)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("7", 7.0),
        ("0.5", 0.5),
        ("-3", 1.0),
        ("99999999", 3600.0),
        ("nan", 1.0),
        ("inf", 1.0),
        ("1e999", 1.0),
        ("soon", 1.0),
        ("", 1.0),
        ("Mon, 30 Nov 2026 10:00:30 GMT", 30.0),
        ("Mon, 30 Nov 2026 09:00:00 GMT", 1.0),
        ("Mon, 99 Nov 2026 09:00:00 GMT", 1.0),
    ],
)
def test_retry_after_is_a_number_a_date_or_one_second_by_default(value: str, seconds: float) -> None:
    assert retry_after_s({"retry-after": value, "date": "Mon, 30 Nov 2026 10:00:00 GMT"}) == seconds


def test_a_retry_after_date_without_a_comparable_date_header_uses_the_default() -> None:
    assert retry_after_s({"retry-after": "Mon, 30 Nov 2026 10:00:30 GMT"}) == 1.0
    assert retry_after_s({"retry-after": "Mon, 30 Nov 2026 10:00:30", "date": "Mon, 30 Nov 2026 10:00:00 GMT"}) == 1.0


def test_a_rejected_key_names_the_variable() -> None:
    assert "TEST_KEY" in str(error_for_status(SPEC, 401, "no key"))


@pytest.mark.parametrize(
    ("body", "text"),
    [({"error": {"message": "m"}}, "m"), ({"error": "m"}, "m"), ({"detail": "m"}, "m"), ({"message": "m"}, "m"), ("m", "m"), ([1], "[1]")],
)
def test_every_common_error_response_format_is_parsed(body: object, text: str) -> None:
    assert error_text(body) == text


def test_only_requested_fields_are_sent() -> None:
    assert set(request_body("m", "p", Sampling(max_tokens=1))) == {
        "model",
        "prompt",
        "max_tokens",
        "temperature",
        "stream",
        "stream_options",
    }
    sampled = request_body("m", "p", Sampling(max_tokens=1, temperature=0.5, top_p=0.9, top_k=4, seed=1))
    assert (sampled["top_p"], sampled["top_k"], sampled["seed"]) == (0.9, 4, 1)
    assert "max_tokens" not in request_body("m", "p", Sampling(max_tokens=1024, max_tokens_is_explicit=False))


def test_the_models_of_a_server_are_listed_if_it_lists_them() -> None:
    assert set(listed_models('{"data": [{"id": "a"}, {"id": "b"}]}')) == {"a", "b"}
    assert set(listed_models('{"data": [{"id": "a", "aliases": ["a", "c"]}, {"id": "b", "aliases": null}]}')) == {"a", "b", "c"}
    assert not any(map(listed_models, ("<html>", "{}", "[]", '{"data": [{"id": null}, {}]}')))


def test_the_server_timeout_is_as_long_as_the_clients_timeout() -> None:
    """A server that loads the model on demand, and restarts the load on disconnect, would otherwise never respond."""
    assert Server.of(SPEC).timeout_s >= DEFAULT_TIMEOUT_S


def test_usage_on_every_chunk_loses_no_text() -> None:
    events = [f'{{"choices": [{{"text": "{text}"}}], "usage": {{"completion_tokens": {count}}}}}' for count, text in enumerate("abc", 1)]
    text, finished = read(events, Sampling(max_tokens=3))
    assert text == "abc"
    assert finished == Finished(FinishReason.LENGTH, -1, 3)


def test_llama_server_tokens_have_ids_unless_it_omits_them() -> None:
    events = [
        '{"prompt_progress": {"total": 9, "processed": 4}, "tokens": [0], "content": "", "tokens_predicted": 0}',
        '{"content": "a", "tokens": [7], "stop": false, "tokens_predicted": 1, "tokens_evaluated": 9}',
        '{"content": "\U0001f600", "tokens": [8], "stop": false, "tokens_predicted": 4, "tokens_evaluated": 9}',
        '{"content": "", "tokens": [], "stop": true, "stop_type": "limit", "tokens_predicted": 4, "tokens_evaluated": 9}',
    ]
    (progress,), *chunks = (read_event(event) for event in events)
    assert (progress.prefill_done, progress.prefill_total) == (4, 9)
    result = ResponseParser("remote", Sampling(max_tokens=4))
    tokens = [(token.id, token.text) for (read_chunk,) in chunks for token in result.take(read_chunk)]
    assert tokens == [(7, "a"), (-1, ""), (-1, ""), (8, "\U0001f600")]
    assert result.finished() == Finished(FinishReason.LENGTH, 9, 4)


@pytest.mark.parametrize(
    ("timings", "token_s"),
    [
        ('{"cache_n": 900, "prompt_n": 100, "prompt_ms": 250.0}', 0.0025),
        ('{"cache_n": 999, "prompt_n": 1, "prompt_ms": 20.0}', 0.0),  # too few tokens to measure
        ('{"prompt_n": 100, "prompt_ms": 250.0}', 0.0),  # the server has no prefix cache
        ('{"cache_n": 0, "prompt_n": 100, "prompt_ms": "long"}', 0.0),
        ("7", 0.0),
    ],
)
def test_prefill_time_is_read_from_servers_with_a_prompt_cache(timings: str, token_s: float) -> None:
    own = f'{{"content": "", "tokens": [], "stop": true, "stop_type": "limit", "tokens_predicted": 0, "timings": {timings}}}'
    chat = f'{{"choices": [{{"text": "a", "finish_reason": "length"}}], "timings": {timings}}}'
    for event in (own, chat):
        assert read([event], Sampling(max_tokens=1))[1].prompt_token_s == token_s
