"""The adaptive TTFT timeout for a model server."""

import pytest

from roost.flow.config import SILENCE_S
from roost.worker.engines.upstream.server import CHARACTER_S, MIN_LIMIT_S, SUSPECTED_S, TtftLimit

SHORT, LONG = 10, 100_000


@pytest.mark.parametrize(
    ("samples", "characters", "least_s", "most_s"),
    [
        ((), 0, SILENCE_S, SILENCE_S),
        ((), LONG, LONG * CHARACTER_S, SILENCE_S + LONG * CHARACTER_S),
        ([(SHORT, 0.01)], SHORT, MIN_LIMIT_S, MIN_LIMIT_S),
        ([(SHORT, 0.1)], LONG, 90.0, 110.0),  # a long prompt takes longer
        ([(LONG, 5.0)], SHORT, MIN_LIMIT_S, MIN_LIMIT_S),  # which says little of short ones
        ([(SHORT, 6.0)], SHORT, 60.0, 60.0),  # a slow server is slow again
        ([(SHORT, 6.0), *[(SHORT, 0.01)] * 60], SHORT, MIN_LIMIT_S, MIN_LIMIT_S),  # it was loading the model
    ],
)
def test_the_limit_depends_on_the_servers_past_ttft_and_the_prompt_length(
    samples: list[tuple[int, float]], characters: int, least_s: float, most_s: float
) -> None:
    server = TtftLimit()
    for length, took_s in samples:
        server.record_ttft(length, took_s)
    assert least_s <= server.ttft_limit_s(characters) <= most_s


def test_a_server_with_other_pending_first_tokens_times_out_sooner() -> None:
    assert TtftLimit().ttft_limit_s(LONG, is_suspected=True) == SUSPECTED_S


@pytest.mark.parametrize(("ttft_s", "longest_s"), [(0.01, SILENCE_S), (2.0, 20.0)])
def test_no_later_token_is_allowed_more_time_than_the_first(ttft_s: float, longest_s: float) -> None:
    assert TtftLimit.token_gap_limit_s(ttft_s) == longest_s
