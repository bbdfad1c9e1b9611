"""Decisions that a worker rejected are removed from the statistics."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.decision import Action
from roost.cluster.worker_state import CacheCounters, CacheResult, DecisionOutcome
from roost.scheduler.statistics import RECENT_DECISIONS, PlacementStatistics


def counts(statistics: PlacementStatistics) -> tuple[int, int, int, int]:
    return (statistics.total_requests, statistics.hits, statistics.cold_starts, statistics.joins)


@pytest.mark.parametrize(
    ("action", "found", "expected"),
    [
        pytest.param(Action.SERVE, None, (1, 1, 0, 0), id="served, no outcome"),
        pytest.param(Action.SERVE, CacheResult.HIT, (1, 1, 0, 0), id="served, a hit"),
        pytest.param(Action.SERVE, CacheResult.COLD_START, (1, 0, 1, 0), id="served, evicted meanwhile"),
        pytest.param(Action.SERVE, CacheResult.JOIN, (1, 0, 0, 1), id="served, loads again"),
        pytest.param(Action.SERVE, CacheResult.REFUSED, (0, 0, 0, 0), id="served, rejected"),
        pytest.param(Action.COLD_START, None, (1, 0, 1, 0), id="cold start, no outcome"),
        pytest.param(Action.COLD_START, CacheResult.HIT, (1, 1, 0, 0), id="cold start, ready meanwhile"),
        pytest.param(Action.COLD_START, CacheResult.COLD_START, (1, 0, 1, 0), id="cold start, as expected"),
        pytest.param(Action.COLD_START, CacheResult.JOIN, (1, 0, 0, 1), id="cold start, another began it"),
        pytest.param(Action.COLD_START, CacheResult.REFUSED, (0, 0, 0, 0), id="cold start, rejected"),
    ],
)
def test_one_decision_updates_the_counters(action: Action, found: CacheResult | None, expected: tuple[int, int, int, int]) -> None:
    statistics = PlacementStatistics("d")
    statistics.record_decision(1, action)
    for _ in range(2 if found else 0):  # a duplicate report counts once
        statistics.record_outcome(DecisionOutcome("d1", found or CacheResult.HIT))
    assert counts(statistics) == expected


@pytest.mark.parametrize("name", ["e1", "1", "d", "d2", "d-1", "d+1", "d 1", "d²", "dd1", f"d{1 + RECENT_DECISIONS}", "d" + "1" * 50])
def test_a_rejection_of_another_schedulers_decision_subtracts_nothing(name: str) -> None:
    statistics = PlacementStatistics("d")
    statistics.record_decision(1, Action.SERVE)
    statistics.record_outcome(DecisionOutcome(name, CacheResult.REFUSED))
    assert counts(statistics) == (1, 1, 0, 0)


def test_the_hit_rate_excludes_rejected_decisions() -> None:
    statistics = PlacementStatistics("d")
    for number in range(4):
        statistics.record_decision(number, Action.SERVE if number else Action.COLD_START)
    for number in (2, 3):
        statistics.record_outcome(DecisionOutcome(f"d{number}", CacheResult.REFUSED))
    assert statistics.cache_hit_rate == 0.5


def test_a_workers_counts_replace_the_schedulers_own() -> None:
    statistics = PlacementStatistics("d")
    for hits in (1, 5):
        statistics.set_counters(CacheCounters(hits=hits, cold_starts=2, joins=3, loads=9, evictions=9))
        assert counts(statistics) == (hits + 5, hits, 2, 3)


@given(
    st.lists(st.sampled_from([Action.SERVE, Action.COLD_START]), max_size=30),
    st.lists(st.tuples(st.integers(0, 40), st.sampled_from(CacheResult)), max_size=60),
)
def test_rejected_decisions_leave_no_trace(actions: list[Action], outcomes: list[tuple[int, CacheResult]]) -> None:
    """For any order and origin of outcomes, the result is as if the rejected decisions had never been made."""
    statistics, without = PlacementStatistics("d"), PlacementStatistics("d")
    first = dict(reversed(outcomes))
    for number, action in enumerate(actions):
        statistics.record_decision(number, action)
        if first.get(number) is not CacheResult.REFUSED:
            without.record_decision(number, action)
    for number, found in outcomes:
        statistics.record_outcome(DecisionOutcome(f"d{number}", found))
        without.record_outcome(DecisionOutcome(f"d{number}", found))
        assert statistics.hits + statistics.cold_starts + statistics.joins == statistics.total_requests
        assert min(counts(statistics)) >= 0
    assert counts(statistics) == counts(without)
