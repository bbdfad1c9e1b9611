"""Report pacing and reconnect backoff."""

import random

import pytest

from roost.cluster.worker_state import ModelFailure
from roost.worker.core.reporting.report_schedule import (
    EARLY_ATTEMPTS,
    EARLY_BACKOFF_S,
    FIRST_BACKOFF_S,
    MAX_BACKOFF_S,
    MIN_GAP_S,
    URGENT_GAP_S,
    ReconnectBackoff,
    ReportSchedule,
)


def test_the_first_report_is_due_at_once_and_the_next_after_the_interval() -> None:
    schedule = ReportSchedule(1.0)
    assert schedule.due_in(5.0) == 0.0
    schedule.sent(5.0)
    assert schedule.due_in(5.2) == pytest.approx(0.8)
    assert schedule.due_in(7.0) == 0.0


def test_a_change_makes_a_report_due_but_never_more_than_twenty_a_second() -> None:
    schedule = ReportSchedule(1.0)
    schedule.sent(5.0)
    assert schedule.changed()
    assert not schedule.changed()
    assert schedule.due_in(5.0) == pytest.approx(MIN_GAP_S)
    assert schedule.due_in(5.06) == 0.0
    schedule.sent(5.06)
    assert schedule.due_in(5.06) == pytest.approx(1.0)


def test_a_failure_is_reported_immediately() -> None:
    schedule, failing = ReportSchedule(1.0), {"gemma": ModelFailure(failed_loads=1)}
    schedule.sent(5.0)
    assert schedule.changed()
    assert schedule.changed(failing)
    assert not schedule.changed(failing)
    assert schedule.due_in(5.0) == pytest.approx(URGENT_GAP_S)
    schedule.sent(5.01, failing)
    assert schedule.changed(failing)
    assert schedule.due_in(5.01) == pytest.approx(MIN_GAP_S), "the failure is already reported"


def test_backoff_doubles_with_jitter_stays_short_early_in_an_outage_and_resets_on_success() -> None:
    backoff = ReconnectBackoff(random.Random(1))
    waits = [backoff.next_wait_s() for _ in range(EARLY_ATTEMPTS + 4)]
    ceilings = [min(EARLY_BACKOFF_S, FIRST_BACKOFF_S * 2**number) for number in range(EARLY_ATTEMPTS)] + 4 * [MAX_BACKOFF_S]
    assert all(ceiling / 2 <= wait <= ceiling for wait, ceiling in zip(waits, ceilings, strict=True))
    backoff.succeeded()
    assert backoff.next_wait_s() <= FIRST_BACKOFF_S
