"""Clusters of batching servers with more models than memory, where a load takes up to minutes."""

from statistics import fmean

import pytest

from roost.sim import Ask, Reports, Simulation, exponential, poisson, zipf


def mean_wait_s(scale: float, skew: float, policy: str = "expected-wait") -> float:
    """Simulate 3 models on 1 worker with every time multiplied by `scale`, and return the mean TTFT divided by it."""
    run = Simulation(
        workers=1,
        slots=32,
        models=3,
        cache_models=1,
        popularity=zipf(3, skew),
        arrivals=poisson(1.5 / scale),
        service=exponential(2.0 * scale),
        load=5.0 * scale,
        warm=False,
        policy=policy,
        reports=Reports(),
        may_queue=True,
        seed=1,
    ).run(requests=600)
    assert len(run.ttfts) == 600
    return fmean(run.ttfts) / scale


@pytest.mark.slow
def test_scaling_every_time_scales_the_waits() -> None:
    assert mean_wait_s(8.0, 1.5) == pytest.approx(mean_wait_s(1.0, 1.5), rel=0.1)


@pytest.mark.slow
def test_a_busy_model_is_swapped_out_with_less_waiting_than_under_affinity() -> None:
    assert mean_wait_s(4.0, 3.0) < 0.9 * mean_wait_s(4.0, 3.0, "affinity")


def test_a_model_whose_traffic_has_stopped_does_not_keep_its_memory() -> None:
    trace = [*(Ask(float(second), 0, 10, 10) for second in range(200)), Ask(210.0, 1, 10, 10)]
    run = Simulation(workers=1, slots=32, models=2, cache_models=1, trace=trace, service=1.0, load=60.0, warm=False, may_queue=True).run()
    assert list(run.ttfts)[-1] < 2.25 * 60.0, "a silence of about 1 load time, then the load"
