"""Queueing approximations, compared with the exact formulas."""

import math

import pytest

from roost.scheduler.cost.queueing_theory import mean_waiting


@pytest.mark.parametrize("slots", [1, 2, 4, 8, 32])
@pytest.mark.parametrize("busy", [0.0, 0.3, 0.6, 0.8])
def test_the_multi_slot_queue_length_matches_erlang_c_within_a_fifth_of_a_request(slots: int, busy: float) -> None:
    offered = busy * slots
    all_taken = offered**slots / math.factorial(slots) / (1.0 - busy)
    must_wait = all_taken / (all_taken + math.fsum(offered**taken / math.factorial(taken) for taken in range(slots)))
    assert -1e-9 <= mean_waiting(offered, slots) - must_wait * busy / (1.0 - busy) <= 0.2
