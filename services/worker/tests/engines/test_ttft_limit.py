"""How long a server may say nothing."""

from __future__ import annotations

import pytest

from roost.flow.config import SILENCE_S
from roost.worker.engines.openai.call import ServerCall
from roost.worker.engines.openai.ttft_limit import CHARACTER_S, LEAST_S, LONGER, SUSPECTED_S, TtftLimit

SHORT, LONG = 10, 100_000


@pytest.mark.parametrize(
    ("first_words", "characters", "least_s", "most_s"),
    [
        ((), 0, SILENCE_S, SILENCE_S),
        ((), LONG, LONG * CHARACTER_S, SILENCE_S + LONG * CHARACTER_S),
        ([(SHORT, 0.01)], SHORT, LEAST_S, LEAST_S),
        ([(SHORT, 0.1)], LONG, 90.0, 110.0),  # a long prompt takes longer
        ([(LONG, 5.0)], SHORT, LEAST_S, LEAST_S),  # which says little of short ones
        ([(SHORT, 6.0)], SHORT, 60.0, 60.0),  # a slow server is slow again
        ([(SHORT, 6.0), *[(SHORT, 0.01)] * 60], SHORT, LEAST_S, LEAST_S),  # it was loading the model
    ],
)
def test_a_server_is_judged_by_its_own_first_words_and_by_the_length_of_the_prompt(
    first_words: list[tuple[int, float]], characters: int, least_s: float, most_s: float
) -> None:
    server = TtftLimit()
    for length, took_s in first_words:
        server.first_word(length, took_s)
    assert least_s <= server.until_first_word_s(characters) <= most_s


def test_a_server_that_owes_others_their_first_words_is_left_sooner() -> None:
    assert TtftLimit().until_first_word_s(LONG, is_suspected=True) == SUSPECTED_S


def test_a_server_that_stood_still_is_not_given_ten_times_as_long_when_it_does_again() -> None:
    server = TtftLimit()
    server.first_word(SHORT, 0.01)
    call: ServerCall[str] = ServerCall(SHORT, 100.0)
    assert call.silent_at(server, 100.0, is_suspected=False) == 100.0 + LEAST_S
    call.was_silent()
    call.first_word(server, 108.0)
    assert server.until_first_word_s(SHORT) == pytest.approx(12.0)
    assert call.silent_at(server, 108.0, is_suspected=False) <= 108.0 + 12.0 * LONGER


@pytest.mark.parametrize(("first_word_s", "longest_s"), [(0.01, SILENCE_S), (2.0, 20.0)])
def test_no_later_word_takes_more_work_than_the_first(first_word_s: float, longest_s: float) -> None:
    assert TtftLimit.between_words_s(first_word_s) == longest_s
