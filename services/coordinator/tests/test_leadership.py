"""A coordinator's own view of whether it is the leader."""

import pytest

from roost.cluster.errors import NotLeading
from roost.coordinator.lease.leadership import Leadership


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def test_a_single_coordinator_always_leads_without_a_term() -> None:
    clock = Clock()
    leadership = Leadership(clock, is_alone=True)
    clock.now += 1e9
    assert leadership.check() == 0


def test_a_leader_steps_down_by_its_own_clock_without_renewal() -> None:
    clock = Clock()
    leadership = Leadership(clock, is_alone=False)
    with pytest.raises(NotLeading, match="no leader"):
        leadership.check()
    leadership.lead(7, clock.now + 1.8)
    assert leadership.check() == 7
    clock.now += 1.9  # it was stopped, or cut off
    assert not leadership.is_leading
    with pytest.raises(NotLeading):
        leadership.check()


def test_a_follower_names_the_leader() -> None:
    leadership = Leadership(Clock(), is_alone=False)
    leadership.lead(7, 1e9)
    leadership.follow("gpu-0:9000")
    with pytest.raises(NotLeading, match="gpu-0:9000"):
        leadership.check()
