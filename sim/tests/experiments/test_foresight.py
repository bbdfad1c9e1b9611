"""Experiment 6: keep-alive policies, on handwritten cases and through the experiment's program."""

from pathlib import Path

import pytest

from roost.lab.experiments import foresight
from roost.lab.experiments.reporting.report import write
from roost.lab.experiments.rules import workloads
from roost.lab.experiments.rules.keep_alive import (
    FixedKeepAlive,
    HoldingCost,
    HybridHistogram,
    LearnedKeepAlive,
    ModelArrivals,
    clairvoyant,
    clairvoyant_hits,
    evaluate_keep_alive,
    hits,
    least_recently_used,
)
from roost.lab.experiments.rules.replicas import MeanRule, PeakRule, SlotSpan, clairvoyant_s, evaluate_autoscaling
from roost.lab.experiments.run_spec import Setup
from roost.worker.core.cache.eviction import EVICTIONS

ARRIVALS: ModelArrivals = [(0.0, "a"), (10.0, "a"), (15.0, "b"), (110.0, "a"), (120.0, "b")]


def test_a_fixed_rule_holds_each_model_for_its_time() -> None:
    assert evaluate_keep_alive(ARRIVALS, FixedKeepAlive(20.0)) == HoldingCost(cold_starts=4, held_s=10 + 20 + 20 + 10)


def test_the_oracle_keeps_only_models_that_return_in_time() -> None:
    assert clairvoyant(ARRIVALS, 20.0) == HoldingCost(cold_starts=4, held_s=10.0)
    assert clairvoyant(ARRIVALS, 100.0) == HoldingCost(cold_starts=3, held_s=110.0)


def test_lru_keeps_its_memory_full() -> None:
    assert least_recently_used(ARRIVALS, 1) == HoldingCost(cold_starts=4, held_s=120.0)
    assert least_recently_used(ARRIVALS, 2) == HoldingCost(cold_starts=2, held_s=15 + 2 * 105)


def test_both_learning_policies_prewarm_a_periodic_model() -> None:
    arrivals = [(600.0 * number, "a") for number in range(60)]
    for rule in (LearnedKeepAlive(200.0), HybridHistogram()):
        kept = evaluate_keep_alive(arrivals, rule)
        assert kept.prewarms > 40
        assert kept.cold_starts < 10
        assert kept.held_s < 0.5 * arrivals[-1][0]


def test_belady_has_more_hits_than_lru() -> None:
    arrivals = [(float(number), "abc"[number % 3]) for number in range(30)]
    assert hits(arrivals, 2, EVICTIONS["lru"]) == 0
    assert clairvoyant_hits(arrivals, 2) == 14


def bursts(*at_s: float) -> list[SlotSpan]:
    """Build bursts of 4 simultaneous requests that last 10 s each."""
    return [(came_s, came_s + 10.0) for came_s in at_s for _ in range(4)]


def test_peak_replicas_are_kept_for_the_cost_of_a_cold_start() -> None:
    """4 requests on 2-slot replicas: the second replica is missing once if the first burst is remembered, and otherwise every time."""
    assert evaluate_autoscaling(bursts(0.0, 60.0), PeakRule(100.0), 2).without_slot == 1
    assert evaluate_autoscaling(bursts(0.0, 60.0), PeakRule(30.0), 2).without_slot == 2
    assert evaluate_autoscaling(bursts(0.0, 60.0), MeanRule(), 2).without_slot == 2


def test_the_oracle_keeps_a_second_replica_between_bursts_if_that_is_cheaper_than_a_load() -> None:
    assert clairvoyant_s(bursts(0.0, 60.0), 2, cold_start_s=100.0) == 70.0 + 70.0
    assert clairvoyant_s(bursts(0.0, 60.0), 2, cold_start_s=30.0) == 70.0 + 20.0


@pytest.mark.slow
@pytest.mark.theory
@pytest.mark.sweep(0)
def test_the_experiment_writes_the_same_results_each_time(tmp_path: Path) -> None:
    texts = []
    for folder in (tmp_path / "one", tmp_path / "other"):
        outcome = foresight.conclude(workloads.synthetic_workloads((1,))[-1:], lambda _: None)
        report = write(outcome, Setup(), (1,), "roost experiment 6", "nobody", folder)
        texts.append(report.read_text(encoding="utf-8"))
    assert texts[0] == texts[1]
    assert "periodic" in texts[0]
    assert len(outcome.findings) == 6
