"""Per-model service times, pooled across all workers."""

import math
from types import MappingProxyType

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from placement_cases import Case, worker

from roost.cluster.worker_state import ENOUGH_SAMPLES, ModelTiming
from roost.scheduler.cost.service_times import ServiceTimes

FEW = 3
NOTHING = MappingProxyType[str, ModelTiming]({})


def measured(service_s: float, requests: int) -> dict[str, ModelTiming]:
    return {"m": ModelTiming(service_s, service_samples=requests)}


def test_a_few_samples_from_one_worker_apply_to_all_workers() -> None:
    times = ServiceTimes()
    times.learn("m", NOTHING, measured(8.0, FEW))
    times.learn("m", NOTHING, measured(2.0, FEW))
    assert times.pooled_s("m") == pytest.approx(5.0)


@pytest.mark.parametrize(
    ("service_s", "requests", "believed_s"),
    [
        pytest.param(0.3, 1, 2.87, id="one short response is noise"),
        pytest.param(6.0, 2, 3.32, id="so are two long ones"),
        pytest.param(0.01, 1, 0.01, id="one that is hundreds of times shorter is not"),
        pytest.param(0.3, 3, 0.3, id="nor are three short ones"),
        pytest.param(2.5, ENOUGH_SAMPLES, 2.5, id="enough samples are trusted"),
    ],
)
def test_a_model_with_few_samples_is_assumed_to_be_like_the_others(service_s: float, requests: int, believed_s: float) -> None:
    times = ServiceTimes()
    for _ in range(20):
        times.learn("o", NOTHING, {"o": ModelTiming(3.0, service_samples=ENOUGH_SAMPLES)})
    times.learn("m", NOTHING, measured(service_s, requests))
    assert times.pooled_s("m") == pytest.approx(believed_s, abs=0.02)


def test_a_removed_worker_is_forgotten_but_times_that_only_it_measured_are_kept() -> None:
    times = ServiceTimes()
    times.learn("m", NOTHING, measured(1.0, ENOUGH_SAMPLES))
    times.learn("m", NOTHING, measured(4.0, ENOUGH_SAMPLES))
    times.learn("m", measured(4.0, ENOUGH_SAMPLES), NOTHING)
    assert times.pooled_s("m") == 1.0
    times.learn("m", measured(1.0, ENOUGH_SAMPLES), NOTHING)
    assert times.pooled_s("m") == 1.0


@example([("a", 1.0, 0), ("b", 2.0, 0), ("a", 1.0, 1)])
@given(st.lists(st.tuples(st.sampled_from("abcd"), st.floats(1e-6, 1e6), st.integers(0, ENOUGH_SAMPLES)), min_size=1, max_size=30))
def test_the_mean_depends_only_on_the_last_reports(
    reports: list[tuple[str, float, int]],
) -> None:
    times, last = ServiceTimes(), dict[str, dict[str, ModelTiming]]()
    for name, service_s, requests in reports:
        now = measured(service_s, requests)
        times.learn("m", last.get(name, NOTHING), now)
        last[name] = now
    alike = [each["m"] for each in last.values()]
    weights = [(each.service_samples or ENOUGH_SAMPLES, each.service_time_s) for each in alike]
    mean_s = math.fsum(weight * service_s for weight, service_s in weights) / sum(weight for weight, _ in weights)
    assert times.by_model["m"] == pytest.approx(mean_s, rel=1e-6, abs=1e-8)


def test_an_idle_worker_with_a_few_slow_samples_is_not_skipped_for_a_busy_one() -> None:
    busy = worker("busy", "m", busy_slots=8, slots=8, timings=measured(1.7, ENOUGH_SAMPLES))
    idle = worker("idle", "m", busy_slots=0, slots=8, timings=measured(8.6, FEW))
    assert Case("expected-wait", [busy, idle]).decide("m").worker_id == "idle"
