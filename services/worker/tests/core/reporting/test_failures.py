"""Per-model failures in the worker's report."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.errors import EngineFailed, ModelLoadFailed, NoCapacity
from roost.cluster.limits import HALF_OPEN_AFTER
from roost.cluster.worker_state import MAX_FAILING, MAX_FAILURE_TEXT, NOTHING_FAILS, ModelFailure
from roost.worker.core.reporting.failures import ModelFailures


def after(*events: str) -> ModelFailures:
    failures = ModelFailures()
    for number, each in enumerate(events):
        match each:
            case "load failed":
                failures.load_failed("a", ModelLoadFailed("a", "no file"))
            case "call lost":
                failures.request_failed("a", f"r{number}", EngineFailed("a", "it broke"))
            case "one call lost again and again":
                failures.request_failed("a", "poison", EngineFailed("a", "it broke"))
            case "engine lost":
                failures.request_failed("a", "poison", EngineFailed("a", "it died", is_model_lost=True))
            case "turned away":
                failures.request_failed("a", "poison", NoCapacity("it is busy", 1.0))
            case "stalled":
                failures.stalled("a", EngineFailed("a", "no output"))
            case "loaded":
                failures.loaded("a")
            case "served":
                failures.served("a")
            case "forget":
                failures.clear()
    return failures


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ((), None),
        (("load failed",), ModelFailure(1, 0, "no file")),
        (("load failed", "load failed"), ModelFailure(2, 0, "no file")),
        (("load failed", "loaded"), None),
        (("call lost", "call lost", "load failed", "loaded"), ModelFailure(0, 2, "no file")),
        (("load failed", "loaded", "load failed"), ModelFailure(1, 0, "no file")),
        (("call lost", "loaded"), ModelFailure(0, 1, "it broke", may_be_healthy=True)),
        (("call lost", "served"), None),
        (("call lost", "served", "call lost"), ModelFailure(0, 1, "it broke", may_be_healthy=True)),
        (("one call lost again and again",) * 4, ModelFailure(0, 1, "it broke", may_be_healthy=True)),
        (("one call lost again and again", "served", "one call lost again and again"), ModelFailure(0, 1, "it broke", may_be_healthy=True)),
        (("engine lost",) * 4, ModelFailure(0, 4, "it died")),
        (("turned away",) * 4, ModelFailure(0, 4, "it is busy; retry in 1.0 s")),
        (("load failed", "call lost", "forget"), None),
        (("stalled",), ModelFailure(0, HALF_OPEN_AFTER, "no output", may_be_healthy=True)),
        (("call lost", "stalled", "stalled"), ModelFailure(0, HALF_OPEN_AFTER + 1, "no output", may_be_healthy=True)),
        (("stalled", "served"), None),
        (("loaded", "served"), None),
    ],
)
def test_consecutive_failures_are_reported_until_a_success(events: tuple[str, ...], expected: ModelFailure | None) -> None:
    failures = after(*events)
    assert failures.snapshot.get("a") == expected
    assert (failures.snapshot is NOTHING_FAILS) is (expected is None)


@given(st.lists(st.sampled_from(["load failed", "call lost", "loaded", "served", "forget"]), max_size=30))
def test_the_failure_report_changes_only_on_new_events(events: list[str]) -> None:
    failures = ModelFailures()
    for each in events:
        before = failures.snapshot
        failures.has_changed = False
        if each == "load failed":
            failures.load_failed("a", ModelLoadFailed("a", "no file"))
        elif each == "call lost":
            failures.request_failed("a", "", EngineFailed("a", "it broke"))
        else:
            {"loaded": lambda: failures.loaded("a"), "served": lambda: failures.served("a"), "forget": failures.clear}[each]()
        assert failures.has_changed or failures.snapshot is before


def test_the_oldest_failure_is_dropped_at_the_limit_and_long_reasons_are_truncated() -> None:
    failures = ModelFailures()
    for number in range(MAX_FAILING + 1):
        failures.load_failed(f"m{number}", ModelLoadFailed(f"m{number}", "x" * 1000))
    assert (len(failures.snapshot), "m0" in failures.snapshot) == (MAX_FAILING, False)
    assert {len(each.why) for each in failures.snapshot.values()} == {MAX_FAILURE_TEXT}
