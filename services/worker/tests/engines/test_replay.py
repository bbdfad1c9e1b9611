"""Replay planning for a resumed generation, tested without a model."""

from __future__ import annotations

import math
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.errors import InvalidField
from roost.cluster.fingerprints import difference
from roost.worker.engines.interface import Resume, ResumePolicy
from roost.worker.engines.replay import FAST_REPLAY_S, PrefillBatches, TokenReplay, choose_replay

HERE = "engine=llamacpp;model=aa;batch=64"


def pieces(recipe: PrefillBatches, seconds_per_piece: float = 0.0) -> list[list[int]]:
    done, now = [], 0.0
    while not recipe.is_done:
        done.append(list(recipe.next_batch(now)))
        now += seconds_per_piece
    return done


def test_nothing_is_replayed_if_no_tokens_were_sent() -> None:
    assert choose_replay(None, HERE) == TokenReplay()


def test_the_same_engine_replays_ids_exactly() -> None:
    replay = choose_replay(Resume(2, (5, 6), " a b", HERE, ResumePolicy.EXACT), HERE)
    assert replay == TokenReplay(ids=(5, 6), exactly_within_s=math.inf)
    assert choose_replay(Resume(2, (5, 6), fingerprint=HERE), HERE).exactly_within_s == FAST_REPLAY_S


def test_another_engine_with_the_same_weights_replays_ids_and_reports_the_difference() -> None:
    replay = choose_replay(Resume(2, (5, 6), fingerprint=HERE, policy=ResumePolicy.EXACT), HERE.replace("64", "128"))
    assert (replay.ids, replay.exactly_within_s) == ((5, 6), 0.0)
    assert re.search("batch .*64 .*128", replay.approximate_because)


def test_an_engine_with_other_weights_resumes_from_the_text_and_requires_it() -> None:
    elsewhere = HERE.replace("aa", "bb")
    assert choose_replay(Resume(2, (5, 6), " a b", elsewhere), HERE).text == " a b"
    with pytest.raises(InvalidField, match="weights") as rejection:
        choose_replay(Resume(2, (5, 6), "", elsewhere), HERE)
    assert rejection.value.field == "generated.text"


@pytest.mark.parametrize(
    ("resume", "because"),
    [
        (Resume(2, (5, 6)), "fingerprint"),
        (Resume(2, (), " a b", HERE), "token ids"),
    ],
)
def test_unknown_provenance_makes_a_resume_approximate(resume: Resume, because: str) -> None:
    assert because in choose_replay(resume, HERE).approximate_because


def test_fingerprints_differ_in_named_parts() -> None:
    assert difference(HERE, HERE) == ()
    assert difference(HERE, "model=aa;batch=32;engine=other;more=1") == ("batch", "engine", "more")
    assert difference("", HERE) == ("fingerprint",)


def test_the_prompt_is_prefilled_in_chunks_and_generated_tokens_one_by_one() -> None:
    recipe = PrefillBatches([1, 2, 3, 4, 5], TokenReplay(ids=(6, 7, 8)), batch_tokens=2)
    assert pieces(recipe) == [[1, 2], [3, 4], [5], [6], [7], [8]]
    assert recipe.approximate_because == ""


def test_a_replay_that_would_take_too_long_switches_to_chunks_and_reports_it() -> None:
    recipe = PrefillBatches([1, 2], TokenReplay(ids=tuple(range(100)), exactly_within_s=2.0), batch_tokens=32)
    done = pieces(recipe, seconds_per_piece=0.03)
    assert [len(piece) for piece in done] == [2, 1, 1, 1, 1, 32, 32, 32]
    assert re.search("100 .* 3.0 s.*resume_policy EXACT", recipe.approximate_because)


def test_a_replay_that_slows_down_is_abandoned_midway() -> None:
    recipe = PrefillBatches([1], TokenReplay(ids=tuple(range(100)), exactly_within_s=2.0), batch_tokens=64)
    recipe.next_batch(0.0)
    for at in range(50):
        assert len(recipe.next_batch(at * 0.01)) == 1
    assert len(recipe.next_batch(1.5)) == 50


def test_a_replay_that_is_approximate_anyway_wastes_no_time() -> None:
    recipe = PrefillBatches([1], TokenReplay(ids=(2, 3, 4), exactly_within_s=0.0, approximate_because="why"), batch_tokens=64)
    assert pieces(recipe) == [[1], [2, 3, 4]]
    assert recipe.approximate_because == "why"


@given(
    st.lists(st.integers(0, 99), min_size=1, max_size=40),
    st.lists(st.integers(0, 99), max_size=40),
    st.integers(1, 16),
    st.sampled_from([0.0, 0.5, math.inf]),
    st.floats(0, 1),
)
def test_every_token_is_replayed_once_in_order_and_the_prompt_is_prefilled_as_usual(
    prompt: list[int], ids: list[int], batch: int, within_s: float, pace_s: float
) -> None:
    done = pieces(PrefillBatches(prompt, TokenReplay(ids=tuple(ids), exactly_within_s=within_s), batch_tokens=batch), pace_s)
    assert [token for piece in done for token in piece] == prompt + ids
    assert all(1 <= len(piece) <= batch for piece in done)
    fresh = pieces(PrefillBatches(prompt, TokenReplay(), batch_tokens=batch))
    assert done[: len(fresh)] == fresh
