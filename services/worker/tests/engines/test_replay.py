"""Replay planning for a resumed generation, tested without a model."""

import math
import re

import pytest

from roost.cluster.errors import InvalidField
from roost.cluster.fingerprints import difference
from roost.worker.engines.interface import Resume, ResumePolicy
from roost.worker.engines.replay import FAST_REPLAY_S, TokenReplay, choose_replay

HERE = "engine=simulated;model=aa;batch=64"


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
