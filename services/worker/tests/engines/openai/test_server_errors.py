"""Read a model server's errors and its list of models."""

import pytest
from engine_subjects import openai_spec

from roost.cluster.errors import EngineFailed, InvalidField, NoCapacity
from roost.flow.config import DEFAULT_TIMEOUT_S
from roost.worker.engines.openai.listing import listed_models
from roost.worker.engines.upstream.errors import error_for_status, error_text, retry_after_s
from roost.worker.engines.upstream.server import Server

SPEC = openai_spec("http://10.0.0.1:8000")


def chunk(text: str, finish: str = "null") -> str:
    return f'{{"choices": [{{"text": "{text}", "finish_reason": {finish}}}]}}'


USAGE = '{{"choices": [], "usage": {{"prompt_tokens": 5, "completion_tokens": {}}}}}'


def counted(text: str, tokens: int, finish: str = "null") -> str:
    return (
        f'{{"choices": [{{"text": "{text}", "finish_reason": {finish}}}], "usage": {{"prompt_tokens": 5, "completion_tokens": {tokens}}}}}'
    )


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


def test_the_models_of_a_server_are_listed_if_it_lists_them() -> None:
    assert set(listed_models('{"data": [{"id": "a"}, {"id": "b"}]}')) == {"a", "b"}
    assert set(listed_models('{"data": [{"id": "a", "aliases": ["a", "c"]}, {"id": "b", "aliases": null}]}')) == {"a", "b", "c"}
    assert not any(map(listed_models, ("<html>", "{}", "[]", '{"data": [{"id": null}, {}]}')))


def test_the_server_timeout_is_as_long_as_the_clients_timeout() -> None:
    """A server that loads the model on demand, and restarts the load on disconnect, would otherwise never respond."""
    assert Server.of(SPEC).timeout_s >= DEFAULT_TIMEOUT_S
