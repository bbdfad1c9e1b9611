"""Cached prompt tokens are read in each server's format, and prefill speed is learned without them."""

import pytest

from roost.relay.prompt_reuse import UNKNOWN_REUSE, PromptReuse
from roost.worker.core.timings import MeasuredTimes
from roost.worker.engines.upstream.sse import prompt_reuse


@pytest.mark.parametrize(
    ("usage", "timings"),
    [
        (None, {"cache_n": 90, "prompt_n": 10}),
        ({"prompt_tokens": 100, "prompt_tokens_details": {"cached_tokens": 90}}, None),
        ({"input_tokens": 100, "input_tokens_details": {"cached_tokens": 90}}, None),
        ({"input_tokens": 4, "cache_creation_input_tokens": 6, "cache_read_input_tokens": 90}, None),
    ],
    ids=["llama.cpp", "chat", "responses", "anthropic"],
)
def test_cached_tokens_are_read(usage, timings):
    assert prompt_reuse(usage, timings) == PromptReuse(90, 10)


@pytest.mark.parametrize("details", [None, [], {"cached_tokens": "9"}, {"cached_tokens": 101}])
def test_a_missing_or_impossible_count_is_unknown(details):
    assert prompt_reuse({"prompt_tokens": 100, "prompt_tokens_details": details}, 3) == UNKNOWN_REUSE


def test_unreported_cache_hits_hardly_lower_the_prefill_time():
    times = MeasuredTimes()
    times.record_prefill("m", 1e-3, may_be_cached=True)
    for _ in range(20):
        times.record_prefill("m", 1e-5, may_be_cached=True)
    assert 0.8e-3 < times.timings["m"].prompt_token_s < 1e-3
