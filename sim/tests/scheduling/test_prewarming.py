"""Periodically requested models, in a cluster with memory for half of them."""

import pytest

from roost.scheduler.plans.registry import DEFAULT_PLANS
from roost.sim import Simulation, named_models
from roost.sim.planes.report_links import Reports
from roost.sim.run import Run
from roost.sim.workload import Ask

PERIODS_S = (60.0, 67.0, 75.0, 83.0, 90.0, 97.0)


def simulate(*plans: str, plane: str = "central", lasts_s: float = 1_800.0) -> Run:
    trace = sorted((at_s, model) for model, period_s in enumerate(PERIODS_S) for at_s in _times(period_s, lasts_s))
    return Simulation(
        workers=3,
        slots=2,
        models=named_models([f"timer-{number}" for number in range(len(PERIODS_S))], slots=2),
        trace=[Ask(at_s, model, service_s=0.2) for at_s, model in trace],
        service="trace",
        load=2.0,
        cache_models=1,
        reports=Reports(),
        plans=(*DEFAULT_PLANS, *plans),
        plane=plane,
    ).run()


def _times(period_s: float, lasts_s: float) -> list[float]:
    return [number * period_s for number in range(1, int(lasts_s / period_s))]


@pytest.mark.slow
@pytest.mark.theory
def test_periodic_models_are_ready_when_they_are_requested() -> None:
    without, prewarmed = simulate(), simulate("prewarm")
    assert prewarmed.hit_rate > without.hit_rate + 0.3
    assert sum(prewarmed.waits) < 0.7 * sum(without.waits)


@pytest.mark.slow
@pytest.mark.theory
@pytest.mark.sweep(0)
def test_sidecars_prewarm_too_although_each_sees_a_third_of_the_requests() -> None:
    without, prewarmed = (simulate(*plans, plane="gossip", lasts_s=900.0) for plans in ((), ("prewarm",)))
    assert prewarmed.hit_rate > without.hit_rate + 0.2
