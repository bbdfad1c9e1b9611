"""The choice between workers, the coordinator and the hub as the source of a file."""

import pytest

from roost.worker.model_files.peers.sources import COORDINATOR, FORGET_S, HUB, SourceRates

GB = 10**9


def rates(**measured):
    made = SourceRates()
    for name, rate in measured.items():
        made.record(name, rate, 0.0)
    return made


def test_the_fastest_source_is_chosen_and_an_old_rate_is_forgotten():
    known = rates(slow=2e6, quick=30e6)
    assert known.fastest(["slow", "quick"], 1.0) == "quick"
    assert known.fastest([COORDINATOR, "quick", "untried"], 1.0) == "untried"
    assert known.fastest(["slow", COORDINATOR], FORGET_S + 1) == "slow"


@pytest.mark.parametrize(
    ("others", "hub_rate", "done_bytes", "better"),
    [
        ([], 50e6, 0, HUB),
        ([], 3e6, 0, ""),  # not by enough
        ([], 0.0, 0, ""),
        ([], 50e6, 0.95 * GB, ""),  # a download would start again
        (["quick"], 50e6, 0, "quick"),  # a download costs traffic from outside
        (["quick"], 0.0, GB - 1e6, ""),  # it ends soon
        (["alike"], 0.0, 0, ""),
    ],
)
def test_a_slow_copy_is_left_only_for_a_much_faster_source(others, hub_rate, done_bytes, better):
    assert rates(slow=2e6, alike=3e6, quick=30e6).better_than("slow", ["slow", *others], hub_rate, (done_bytes, GB), 1.0) == better
