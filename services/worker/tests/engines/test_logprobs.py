"""Logprobs, in each format that engines return."""

import json

import pytest
from completion_events import read_event

from roost.worker.engines.interface import Sampling
from roost.worker.engines.openai.dialects import completion_body
from roost.worker.engines.openai.wire import request_body

LIKELY = {"token": " hi", "logprob": -0.5, "bytes": [32, 104, 105], "top_logprobs": []}


@pytest.mark.parametrize(
    "event",
    [
        {"choices": [{"delta": {"content": " hi"}, "logprobs": {"content": [LIKELY]}}]},
        {"choices": [{"text": " hi", "logprobs": {"content": [LIKELY]}}]},
        {"choices": [{"text": " hi", "logprobs": {"tokens": [" hi"], "token_logprobs": [-0.5], "top_logprobs": None}}]},
        {"content": " hi", "tokens": [7], "tokens_predicted": 1, "completion_probabilities": [LIKELY]},
    ],
    ids=["a chat", "llama-server's completion", "OpenAI's completion", "llama-server's own"],
)
def test_every_servers_logprob_format_is_parsed(event: dict[str, object]) -> None:
    (chunk,) = read_event(json.dumps(event))
    assert (chunk.text, json.loads(chunk.delta)) == (" hi", {"logprobs": [LIKELY]})


@pytest.mark.parametrize(
    "entries", [None, {}, 3, {"tokens": [" hi"], "token_logprobs": []}, {"tokens": 1, "token_logprobs": 2}, {"content": None}]
)
def test_invalid_logprobs_are_omitted(entries: object) -> None:
    (chunk,) = read_event(json.dumps({"choices": [{"text": " hi", "logprobs": entries}]}))
    assert (chunk.text, chunk.delta) == (" hi", "")


def test_logprobs_are_requested_only_when_the_client_requests_them() -> None:
    assert "logprobs" not in request_body("m", "hi", Sampling(max_tokens=1))
    assert request_body("m", "hi", Sampling(max_tokens=1, logprobs=0))["logprobs"] == 0
    assert "n_probs" not in completion_body("hi", Sampling(max_tokens=1))
    assert completion_body("hi", Sampling(max_tokens=1, logprobs=3))["n_probs"] == 3


def test_a_zero_probability_token_is_valid_json() -> None:
    (chunk,) = read_event('{"choices": [{"delta": {"content": "a"}, "logprobs": {"content": [{"token": "a", "logprob": -Infinity}]}}]}')
    assert json.loads(chunk.delta)["logprobs"] == [{"token": "a", "logprob": -9999.0}]
