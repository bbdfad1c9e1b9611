"""Leader terms: a worker accepts commands only from the current leader among the coordinators."""

import pytest

from roost.cluster.errors import StaleCoordinator
from roost.worker.control.schedulers.peers import TermFence


def test_commands_from_a_superseded_leader_are_rejected() -> None:
    last = TermFence()
    for term in (0, 5, 5, 9, 0):  # 0: no leader election
        last.check(term)
    with pytest.raises(StaleCoordinator, match=r"term 5.*term 9"):
        last.check(5)
    last.check(9)
