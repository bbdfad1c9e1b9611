"""The policy tournament: how regimes are drawn, run and scored."""

from dataclasses import replace
from itertools import pairwise
from statistics import fmean

import pytest
from tournament.regimes import (
    BURST,
    DRIFTING,
    HIGHEST_RATE_PER_S,
    UNEQUAL,
    UNLIKE,
    Regime,
    few_user_regimes,
    long_load_regimes,
    random_regimes,
)
from tournament.scoring import (
    Comparison,
    PolicyRun,
    PolicyScore,
    compared,
    failed_more,
    lost_in_any,
    mean_of,
    ratio_of,
    simulate_policy,
    tallied,
)

SMALL = Regime(workers=2, slots=2, spaces=2, models=3, skew=0.9, service_s=0.5, load_s=1.0, busy=0.3)
OUTCOME = PolicyScore(served=100, failed=0, mean=1.0, p50=1.0, p95=1.0, p99=1.0, worst=2.0, loads=3, jain=1.0)


def test_the_same_seed_draws_the_same_regimes_and_each_can_be_simulated() -> None:
    regimes = random_regimes(50, 7)
    assert regimes == random_regimes(50, 7)
    assert regimes != random_regimes(50, 8)
    assert all(regime.rate_per_s <= HIGHEST_RATE_PER_S for regime in regimes)
    assert len({regime.arrivals for regime in regimes}) == 3


def test_long_load_regimes_are_overcommitted_and_last_many_loads() -> None:
    regimes = long_load_regimes(50, 7)
    assert regimes == long_load_regimes(50, 7)
    assert all(regime.is_overcommitted and regime.duration_s >= 10 * regime.load_s >= 150 for regime in regimes)


def test_few_user_regimes_are_overcommitted_and_have_1_to_5_users() -> None:
    regimes = few_user_regimes(50, 7)
    assert regimes == few_user_regimes(50, 7)
    assert all(regime.is_overcommitted for regime in regimes)
    assert {regime.users for regime in regimes} == {1, 2, 3, 4, 5}


@pytest.mark.parametrize(("users", "at_most"), [(1, 1.01), (3, 0.9)])
def test_a_few_users_wait_no_longer_than_under_affinity(users: int, at_most: float) -> None:
    regime = replace(SMALL, workers=1, spaces=1, load_s=3.0, users=users, think_s=0.5, stickiness=0.8)
    seeds = range(1, 9)  # one run's mean varies by a third
    ours, affinity = (
        mean_of([simulate_policy(PolicyRun(regime, policy, seed)) for seed in seeds]) for policy in ("expected-wait", "affinity")
    )
    assert ours.mean <= at_most * affinity.mean


def test_a_faster_regime_is_scored_in_the_original_time() -> None:
    regime = replace(SMALL, models=6, load_s=8.0)
    real, faster = (simulate_policy(PolicyRun(replace(regime, speedup=speedup), "affinity", 1)) for speedup in (1.0, 4.0))
    assert faster.served == real.served
    assert ratio_of([real], [faster], "mean") == pytest.approx(1.0, rel=0.3)


def test_requests_are_in_order_and_have_the_requested_count() -> None:
    for regime in (SMALL, replace(SMALL, arrivals="bursty")):
        trace = list(regime.requests(1))
        assert all(first.at_s <= second.at_s for first, second in pairwise(trace))
        assert len(trace) == pytest.approx(regime.rate_per_s * regime.duration_s, rel=0.35)
    assert list(SMALL.requests(1)) == list(SMALL.requests(1))


def test_unequal_response_lengths_keep_the_slot_utilization_and_differ_by_model() -> None:
    regime = replace(SMALL, models=12, skew=0.0, service_s=0.02)
    alike, unlike = list(regime.requests(1)), list(replace(regime, answers=UNLIKE).requests(1))
    assert fmean(request.service_s for request in unlike) == pytest.approx(regime.service_s, rel=0.15)
    ratios = {after.model: after.service_s / before.service_s for before, after in zip(alike, unlike, strict=True)}
    assert max(ratios.values()) == pytest.approx(25 * min(ratios.values()))


def test_a_burst_is_of_twice_the_rate() -> None:
    regime = replace(SMALL, busy=0.8, service_s=0.05, arrivals=BURST)
    half_s = regime.duration_s / 2
    counts = [sum(begin <= request.at_s < begin + 10.0 for request in regime.requests(1)) for begin in (half_s - 10.0, half_s)]
    assert counts[1] == pytest.approx(2 * counts[0], rel=0.25)


def test_drifting_popularity_makes_the_least_popular_model_the_most_popular() -> None:
    regime = replace(SMALL, models=8, skew=1.2, busy=0.8, popularity=DRIFTING)
    quarter_s = regime.duration_s / 4
    hottest = []
    for quarter in range(4):
        models = [request.model for request in regime.requests(1) if quarter <= request.at_s / quarter_s < quarter + 1]
        hottest.append(max(set(models), key=models.count))
    assert hottest == [0, 7, 6, 5]


def test_load_time_is_proportional_to_model_size() -> None:
    simulation = replace(SMALL, models=4, sizes=UNEQUAL, load_s=2.0).simulation("affinity", 1)
    reported = {each.name: each.load_time_s for each in simulation.machines[0].catalogue_models()}
    loads_s = [reported[name] for name in sorted(reported)]
    assert loads_s == pytest.approx([1.0, 1.5, 2.0, 3.5])


@pytest.mark.parametrize("plane", ["central", pytest.param("gossip", marks=[pytest.mark.slow, pytest.mark.theory])])
def test_the_same_run_has_the_same_result_and_another_seed_differs(plane: str) -> None:
    policy_run = PolicyRun(replace(SMALL, load_s=0.3), "expected-wait", 1, plane)
    first = simulate_policy(policy_run)
    assert first == simulate_policy(policy_run)
    assert first.failed == 0
    assert first != simulate_policy(replace(policy_run, seed=2))
    assert policy_run.key != replace(policy_run, seed=2).key


def test_each_measure_is_compared_with_the_best_policy_that_failed_no_more_requests() -> None:
    outcomes = {
        "ours": OUTCOME,
        "slow": replace(OUTCOME, mean=2.0, p50=0.5),
        "fast": replace(OUTCOME, mean=0.8, p95=5.0),
        "lossy": replace(OUTCOME, mean=0.1, failed=1),
    }
    found = {each.measure: each for each in compared(outcomes, "ours")}
    assert (found["mean"].best_policy, found["p50"].best_policy) == ("fast", "slow")
    assert found["mean"].is_loss
    assert found["p50"].ratio == pytest.approx(0.995 / 0.5)
    assert not found["p99"].is_loss
    assert failed_more(outcomes | {"ours": replace(OUTCOME, failed=10)}, "ours") == "slow"
    assert not failed_more(outcomes, "ours")


def test_a_tally_counts_losses_and_wins_of_more_than_a_tenth() -> None:
    comparisons = [Comparison("mean", ours_s, best_s, "x") for ours_s, best_s in ((1.0, 1.0), (1.2, 1.0), (1.0, 1.2), (0.006, 0.002))]
    tally = tallied(comparisons, 4)[0]
    assert (tally.lost, tally.won, tally.lost_share) == (1, 1, 0.25)
    assert tally.worst_ratio == pytest.approx(1.195)


def test_the_mean_of_several_seeds_adds_failures_and_keeps_the_worst() -> None:
    both = mean_of([OUTCOME, replace(OUTCOME, mean=3.0, failed=2, worst=9.0)])
    assert (both.mean, both.failed, both.worst, both.served) == (2.0, 2, 9.0, 200)


def test_a_regime_lost_in_one_measure_is_selected_for_a_rerun() -> None:
    slower = replace(OUTCOME, p99=2.0)
    other = replace(SMALL, models=4)
    results = {SMALL: {"ours": slower, "theirs": OUTCOME}, other: {"ours": OUTCOME, "theirs": slower}}
    assert lost_in_any(results, "ours") == [SMALL]


def test_where_models_just_fit_they_do_not_keep_evicting_each_other() -> None:
    regime = Regime(workers=5, slots=1, spaces=1, models=5, skew=0.0, service_s=0.05, load_s=3.0, busy=0.7)
    assert simulate_policy(PolicyRun(regime, "expected-wait", 2)).loads < 2 * regime.models


@pytest.mark.slow
@pytest.mark.sweep(0)
def test_a_model_that_outgrows_its_worker_gets_a_replica_although_all_memory_is_in_use() -> None:
    regime = Regime(workers=5, slots=2, spaces=2, models=10, skew=1.2, service_s=0.05, load_s=3.0, busy=0.85)
    assert simulate_policy(PolicyRun(regime, "expected-wait", 2)).p95 <= 4 * regime.load_s


def test_with_memory_for_all_models_a_burst_at_the_first_load_waits_barely_longer_than_if_all_workers_loaded() -> None:
    regime = Regime(workers=3, slots=8, spaces=2, models=1, skew=0.0, service_s=3.0, load_s=10.0, busy=0.85)
    ours, everywhere = (regime.simulation(policy, 3).run(duration_s=30.0).ttfts for policy in ("expected-wait", "least-loaded"))
    assert sum(ours) <= 1.1 * sum(everywhere)


@pytest.mark.slow
def test_slots_serving_short_requests_do_not_idle_while_requests_wait_in_the_scheduler() -> None:
    regime = Regime(workers=3, slots=1, spaces=4, models=2, skew=0.0, service_s=0.2, load_s=3.0, busy=0.85)
    ours, at_once = (
        mean_of([simulate_policy(PolicyRun(regime, policy, seed)) for seed in (2, 3, 4)]) for policy in ("expected-wait", "least-loaded")
    )
    assert ours.mean <= 1.1 * at_once.mean


@pytest.mark.slow
@pytest.mark.sweep(0)
def test_sidecars_that_see_the_same_spare_memory_do_not_each_fill_it() -> None:
    """If workers accept every load command, these 2 runs have more than 200 loads."""
    regime = Regime(workers=20, slots=4, spaces=1, models=16, skew=0.6, service_s=0.2, load_s=0.3, busy=0.7, sizes="unequal")
    assert sum(regime.simulation("expected-wait", seed, "gossip").run(duration_s=10.0).totals["loads"] for seed in (1, 2)) <= 160
