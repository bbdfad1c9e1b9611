"""How long an idle replica is worth keeping, based on the gaps between its model's past requests."""

import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.scheduler.forecast.idle_gaps import IdleGaps, KeepAliveCosts

WORTH_S = 60.0  # of a cold start


def learned(*gaps_s: float, others_s: tuple[float, ...] = ()) -> IdleGaps:
    gaps = IdleGaps()
    for gap_s in others_s:
        gaps.record_gap("other", gap_s)
    for gap_s in gaps_s:
        gaps.record_gap("a", gap_s)
    return gaps


def held_for_s(gaps: IdleGaps, idle_s: float = 0.0) -> float:
    return gaps.keep_alive("a", idle_s, WORTH_S).for_s


def test_a_model_without_history_is_kept_for_the_cost_of_a_cold_start() -> None:
    assert IdleGaps().keep_alive("a", 0.0, WORTH_S) == KeepAliveCosts(WORTH_S, WORTH_S)
    assert held_for_s(learned(1_000.0, 1_000.0), idle_s=20.0) == WORTH_S - 20.0
    assert held_for_s(IdleGaps(), idle_s=100.0) == 0.0


def test_a_model_that_returns_soon_is_kept_and_one_that_stays_idle_is_unloaded_immediately() -> None:
    assert 20.0 <= held_for_s(learned(*[20.0] * 10)) < 30.0
    assert held_for_s(learned(*[1_000.0] * 10)) == 0.0


def test_a_model_idle_for_longer_than_ever_before_is_not_expected_back() -> None:
    assert learned(*[20.0] * 10).keep_alive("a", 100.0, WORTH_S) == KeepAliveCosts()


def test_a_rarely_requested_model_uses_the_gaps_of_all_models() -> None:
    seldom = (20.0, 1_000.0, 1_000.0)
    assert held_for_s(learned(*seldom)) < held_for_s(learned(*seldom, others_s=(20.0,) * 100))


def test_the_gaps_of_all_models_cover_the_last_hours() -> None:
    seldom, back_soon, away_long = (20.0, 1_000.0, 1_000.0), (20.0,) * 100, (1_000.0,) * 100
    assert held_for_s(learned(*seldom, others_s=(*back_soon, *away_long))) < held_for_s(learned(*seldom, others_s=(*away_long, *back_soon)))


def test_an_outdated_request_pattern_is_forgotten() -> None:
    gaps = learned(*[20.0] * 100, *[1_000.0] * 30)
    assert held_for_s(gaps) == 0.0


def test_a_periodic_model_is_prewarmed_and_a_randomly_requested_one_is_not() -> None:
    rng = Random(1)
    periodic = learned(*(rng.gauss(250.0, 2.0) for _ in range(30)))
    _, ahead = periodic.windows("a", WORTH_S)
    assert WORTH_S < ahead.from_s < 250.0 < ahead.until_s
    irregular = learned(*(rng.expovariate(1 / 500.0) for _ in range(200)))
    assert len(list(irregular.windows("a", WORTH_S))) == 1


@given(st.lists(st.floats(0.0, 1e7), max_size=40), st.floats(0.0, 1e7), st.floats(0.01, 1e6))
@pytest.mark.filterwarnings("error")
def test_keeping_a_model_never_gains_more_than_the_cold_start_it_saves(gaps_s: list[float], idle_s: float, worth_s: float) -> None:
    holding = learned(*gaps_s).keep_alive("a", idle_s, worth_s)
    assert 0.0 <= holding.gain_s <= worth_s * (1 + 1e-9)
    assert 0.0 <= holding.for_s < math.inf
    assert (holding.for_s > 0) == (holding.gain_s > 0)
