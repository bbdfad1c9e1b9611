"""What a worker reports about a sleeping server."""

import pytest

from roost.cluster.memory.pools import Holding
from roost.cluster.models.tiers import Sleeper, WeightsPlace
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Residency
from roost.worker.core.cache.sleep import describe_sleeper


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, Sleeper()),
        ({"file_bytes": 10, "cached_bytes": 9}, Sleeper(WeightsPlace.PAGE_CACHE, 10)),
        ({"file_bytes": 10, "cached_bytes": 2, "unparked": Holding(1)}, Sleeper(WeightsPlace.DISK, 10, is_parked=True)),
        ({"unparked": Holding(1), "other_gpus": ()}, Sleeper(is_parked=True, can_move=True)),
    ],
)
def test_a_report_follows_what_was_measured(facts, expected):
    assert describe_sleeper(Residency(1, Replica("a"), 1, **facts), 0.0) == expected
