"""Logprobs, in each format that engines return."""

from __future__ import annotations

import json
import math

import pytest
from completion_events import read_event
from hypothesis import given
from hypothesis import strategies as st

from roost.worker.engines.interface import Sampling
from roost.worker.engines.logprobs import logprobs_delta, top_logprobs
from roost.worker.engines.openai.dialects import completion_body
from roost.worker.engines.openai.wire import request_body

LETTERS = "abcdefgh"
LIKELY = {"token": " hi", "logprob": -0.5, "bytes": [32, 104, 105], "top_logprobs": []}


@given(st.lists(st.floats(-50, 50), min_size=1, max_size=8), st.integers(0, 20))
def test_probabilities_add_up_to_one_and_the_likeliest_come_first(logits: list[float], top: int) -> None:
    own, likely = top_logprobs(logits, 0, top)
    assert own == pytest.approx(logits[0] - math.log(sum(map(math.exp, logits))), abs=1e-6)
    assert [logprob for _, logprob in likely] == sorted([logprob for _, logprob in likely], reverse=True)
    assert len(likely) == min(top, len(logits))
    assert sum(math.exp(top_logprobs(logits, token, 0)[0]) for token in range(len(logits))) == pytest.approx(1)


def test_a_token_carries_its_more_likely_alternatives() -> None:
    entries = json.loads(logprobs_delta([0.0, math.log(2), math.log(5)], 0, 2, LETTERS.__getitem__))["logprobs"]
    assert [(one["token"], one["bytes"], round(math.exp(one["logprob"]), 3)) for one in (*entries, *entries[0]["top_logprobs"])] == [
        ("a", [97], 0.125),
        ("c", [99], 0.625),
        ("b", [98], 0.25),
    ]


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
