"""Measured load and service times."""

import pytest

from roost.cluster.worker_state import ENOUGH_SAMPLES
from roost.worker.core.timings import MAX_TIMED_MODELS, UNMEASURED_SERVICE_S, MeasuredTimes, SpareUse


def test_early_samples_are_averaged_equally_and_later_ones_weigh_one_in_twenty() -> None:
    times = MeasuredTimes()
    for service_s in (1.0, 2.0, 6.0):
        times.served("a", service_s)
    assert times.expected_service_s("a") == pytest.approx(3.0)
    for _ in range(ENOUGH_SAMPLES):
        times.served("a", 3.0)
    times.served("a", 5.0)
    assert times.expected_service_s("a") == pytest.approx(3.1)
    assert times.timings["a"].service_samples == ENOUGH_SAMPLES


def test_the_first_load_counts_in_full_and_later_ones_in_part() -> None:
    times = MeasuredTimes()
    times.loaded("a", 1.0)
    times.loaded("a", 2.0)
    assert times.measured_load_s("a") == pytest.approx(1.2)


@pytest.mark.parametrize(("load_s", "ahead_s"), [(7.0, 12.0), (14.0, 5.0), (19.0, 0.0)], ids=["ready", "half ready", "new"])
def test_a_start_from_a_spare_shows_the_load_time_with_and_without_a_ready_one(load_s: float, ahead_s: float) -> None:
    times = MeasuredTimes()
    times.loaded("a", load_s, SpareUse(12.0, ahead_s))
    assert times.timings["a"].load_time_s == 19.0
    times.price_with_spare(frozenset({"a"}))
    assert (times.timings["a"].load_time_s, times.plain_load_s("a")) == (7.0, 19.0)
    times.price_with_spare(frozenset())
    assert times.timings["a"].load_time_s == 19.0


def test_a_load_never_measured_has_no_time() -> None:
    times = MeasuredTimes()
    assert times.measured_load_s("a") == 0.0
    times.loaded("a", 0.3)
    assert times.measured_load_s("a") == pytest.approx(0.3)


def test_a_model_never_served_is_expected_to_be_like_the_others() -> None:
    times = MeasuredTimes()
    assert times.expected_service_s("a") == UNMEASURED_SERVICE_S
    times.served("b", 4.0)
    assert times.expected_service_s("a") == 4.0


def test_only_the_most_recently_measured_models_are_remembered() -> None:
    times = MeasuredTimes()
    for number in range(MAX_TIMED_MODELS + 1):
        times.served(f"m{number}", 1.0)
    assert len(times.timings) == MAX_TIMED_MODELS
    assert "m0" not in times.timings


def test_short_requests_are_averaged_over_many_samples_and_a_real_change_shows_within_half_a_minute() -> None:
    times = MeasuredTimes()
    for service_s in [0.05] * 500 + [0.25]:
        times.served("a", service_s)
    assert times.expected_service_s("a") == pytest.approx(0.051, rel=0.01)
    for _ in range(150):
        times.served("a", 0.2)
    assert times.expected_service_s("a") == pytest.approx(0.2, rel=0.15)


def test_a_slow_prefill_counts_little_and_a_slow_spell_fades():
    times = MeasuredTimes()
    for token_s in [0.001] * 50 + [1.0]:
        times.record_prefill("a", token_s)
    assert times.timings["a"].prompt_token_s < 0.002
    for _ in range(3):
        times.record_prefill("a", 1.0)
    assert times.timings["a"].prompt_token_s > 0.5
    times.age(3600.0)
    assert times.timings["a"].prompt_token_s < 0.002
