import pytest

from roost.console.traffic import WINDOW_S, TrafficSummary, TrafficWindow


def test_without_requests_there_are_no_percentiles():
    assert TrafficWindow().summary(5.0) == TrafficSummary(WINDOW_S, 0, (), 0, -1, -1)


def test_errors_are_counted_by_reason_and_cancelled_requests_are_not_counted():
    window = TrafficWindow()
    for at, result in enumerate(["ok", "no_workers", "cancelled", "tenant_limit", "tenant_limit", "ok"]):
        window.record_result(result, at)
    summary = window.summary(6.0)
    assert (summary.finished, summary.errors) == (5, (("tenant_limit", 2), ("no_workers", 1)))


@pytest.mark.parametrize("scale", [0.001, 0.037, 5.0])
def test_percentiles_are_within_one_percent(scale):
    window = TrafficWindow()
    for number in range(1, 101):
        window.record_ttft(number * scale, number / 2)
    summary = window.summary(50.0)
    assert (summary.ttft_p50_s, summary.ttft_p95_s) == pytest.approx((50 * scale, 95 * scale), rel=0.0101)


def test_requests_leave_the_window_even_if_no_others_arrive():
    window = TrafficWindow()
    window.record_result("no_workers", 100.2)
    window.record_ttft(0.0, 100.2)
    window.record_result("ok", 130.0)
    assert window.summary(99.9 + WINDOW_S)[1:4] == (2, (("no_workers", 1),), 1)
    assert window.summary(100.3 + WINDOW_S)[1:4] == (1, (), 0)


def test_the_means_leave_out_responses_without_a_time():
    window = TrafficWindow()
    for at, (ttft_s, token_s) in enumerate([(1.0, 0.1), (2.0, 0.0), (6.0, 0.3)]):
        window.record_ttft(ttft_s, at)
        window.record_tokens(100, 40, token_s, at)
    assert window.summary(3.0)[6:10] == pytest.approx((3.0, 0.2, 300, 120))
