"""When a replay is too far from what happened to be trusted."""

import pytest

from roost.lab.capacity.history import Outcome


def outcome(*waits):
    return Outcome(sorted(waits), len(waits), 0, 0)


@pytest.mark.parametrize(
    ("simulated", "real", "is_close"),
    [
        (outcome(1.1, 2.2), outcome(1.0, 2.0), True),
        (outcome(0.001, 0.002), outcome(0.01, 0.02), True),
        (outcome(2.0, 4.0), outcome(1.0, 2.0), False),
        (outcome(*[1.0] * 10), outcome(*[0.0] * 9, 10.0), False),
    ],
    ids=["10 % off", "milliseconds", "twice", "the same mean"],
)
def test_a_replay_is_close_only_if_its_typical_and_long_waits_are(simulated, real, is_close):
    assert simulated.is_close_to(real) is is_close
