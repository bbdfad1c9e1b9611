"""Detecting a stalled process."""

from roost.worker.engines.process.stall_detection import CHECK_S, StallDetector

TIMEOUT_S = 4 * CHECK_S


def verdicts(*seen: tuple[bool, int | None]) -> list[bool]:
    """Return, for each sample, whether the process had been stalled for the whole timeout."""
    detector = StallDetector()
    return [detector.check(has_pending=has_pending, cpu_ticks=ticks) >= TIMEOUT_S for has_pending, ticks in seen]


def test_an_inactive_process_with_a_pending_request_is_stalled_after_the_timeout() -> None:
    assert verdicts(*[(True, 40)] * 6) == [False, False, False, False, True, True]


def test_a_process_without_pending_requests_is_never_stalled() -> None:
    assert not any(verdicts(*[(False, 40)] * 20))


def test_cpu_time_counts_as_progress() -> None:
    assert not any(verdicts(*[(True, ticks // 3) for ticks in range(20)]))


def test_a_process_with_unknown_cpu_time_is_not_considered_stalled() -> None:
    assert not any(verdicts(*[(True, None)] * 20))


def test_idle_time_before_a_request_does_not_count() -> None:
    assert verdicts(*[(False, 40)] * 10, *[(True, 40)] * 5) == [False] * 14 + [True]
