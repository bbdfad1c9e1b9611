"""How long a server may say nothing."""

from __future__ import annotations

import pytest

from roost.flow.config import SILENCE_S
from roost.worker.engines.openai.call import ServerCall
from roost.worker.engines.openai.ttft_limit import CHARACTER_S, MIN_LIMIT_S, STALL_BACKOFF, SUSPECTED_S, TtftLimit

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
def test_a_server_is_judged_by_its_own_first_words_and_by_the_length_of_the_prompt(
    samples: list[tuple[int, float]], characters: int, least_s: float, most_s: float
) -> None:
    server = TtftLimit()
    for length, took_s in samples:
        server.record_ttft(length, took_s)
    assert least_s <= server.ttft_limit_s(characters) <= most_s


def test_a_server_that_owes_others_their_first_words_is_left_sooner() -> None:
    assert TtftLimit().ttft_limit_s(LONG, is_suspected=True) == SUSPECTED_S


def test_a_server_that_stood_still_is_not_given_ten_times_as_long_when_it_does_again() -> None:
    server = TtftLimit()
    server.record_ttft(SHORT, 0.01)
    call: ServerCall[str] = ServerCall(SHORT, 100.0)
    assert call.stall_deadline(server, 100.0, is_suspected=False) == 100.0 + MIN_LIMIT_S
    call.record_stall()
    call.record_ttft(server, 108.0)
    assert server.ttft_limit_s(SHORT) == pytest.approx(12.0)
    assert call.stall_deadline(server, 108.0, is_suspected=False) <= 108.0 + 12.0 * STALL_BACKOFF


@pytest.mark.parametrize(("ttft_s", "longest_s"), [(0.01, SILENCE_S), (2.0, 20.0)])
def test_no_later_word_takes_more_work_than_the_first(ttft_s: float, longest_s: float) -> None:
    assert TtftLimit.token_gap_limit_s(ttft_s) == longest_s
