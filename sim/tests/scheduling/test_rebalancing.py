"""Replicas follow demand when memory is full."""

from tournament.regimes import DRIFTING, UNEQUAL, Regime
from tournament.scoring import PolicyRun, simulate_policy


def test_workers_follow_a_popularity_that_changes_every_ten_seconds() -> None:
    regime = Regime(3, 4, 1, models=2, skew=1.2, service_s=0.05, load_s=1.0, busy=0.7, sizes=UNEQUAL, popularity=DRIFTING)
    outcome = simulate_policy(PolicyRun(regime, "expected-wait", seed=2))
    assert outcome.p95 < 1.5  # 5 s if old request rates only decay, which leaves 2 workers idle
    assert outcome.loads <= 8
