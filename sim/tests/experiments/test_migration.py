"""Experiment 5: one episode runs in both modes, and verdicts follow from the numbers."""

import pytest

from roost.lab.experiments.migration import (
    CASES,
    CLEAR_WIN_FACTOR,
    ELSEWHERE,
    MOVE,
    STRATEGIES,
    WAIT,
    Case,
    Episode,
    EpisodeResult,
    outcome,
    run_episode,
)
from roost.lab.experiments.reporting.statistics import Verdict
from roost.lab.experiments.run_spec import CENTRAL, GOSSIP


@pytest.mark.parametrize("plane", [CENTRAL, GOSSIP])
def test_migrating_is_faster_than_waiting_and_than_a_slow_load_elsewhere(plane: str) -> None:
    found = {strategy: run_episode(Episode(Case(10.0, 20.0, 1), strategy, plane, 1)) for strategy in STRATEGIES}
    assert found[MOVE].moved > 0
    assert found[MOVE].charged_s < 0.5 * min(found[WAIT].first_token_s, found[ELSEWHERE].first_token_s)


@pytest.mark.parametrize(
    ("migration_s", "verdicts"),
    [
        ({True: 1.0, False: 4.0}, [Verdict.SUPPORTED, Verdict.SUPPORTED]),
        ({True: 3.9, False: 4.2}, [Verdict.CONTRADICTED, Verdict.CONTRADICTED]),
    ],
    ids=["as was to be shown", "too slow, and worse where it should not move"],
)
def test_verdicts_follow_the_runs(migration_s: dict[bool, float], verdicts: list[Verdict]) -> None:
    seeds = (1, 2)
    runs = {
        Episode(case, strategy, plane, seed): EpisodeResult(
            migration_s[case.factor >= CLEAR_WIN_FACTOR] if strategy == MOVE else 4.0 + (strategy == WAIT), 0
        )
        for case in CASES
        for strategy in STRATEGIES
        for plane in (CENTRAL, GOSSIP)
        for seed in seeds
    }
    result = outcome(runs, seeds)
    assert [finding.verdict for finding in result.findings] == [verdict for verdict in verdicts for _ in (CENTRAL, GOSSIP)]
