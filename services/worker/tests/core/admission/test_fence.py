"""Fencing: at most one attempt of a generation runs at a time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from roost.cluster.errors import StaleAttempt
from roost.worker.core.admission.fence import MAX_RETAINED, RETENTION_S, Fence

G, H = b"g" * 16, b"h" * 16


def test_a_higher_attempt_ends_the_older_run() -> None:
    fence: Fence[str] = Fence()
    assert fence.enter(G, 0, "first", 0.0) is None
    assert fence.enter(G, 2, "second", 1.0) == "first"
    assert fence.enter(H, 0, "another generation", 1.0) is None


@pytest.mark.parametrize("attempt", [0, 1])
def test_an_attempt_not_above_the_last_one_is_rejected(attempt: int) -> None:
    fence: Fence[str] = Fence()
    fence.enter(G, 1, "first", 0.0)
    with pytest.raises(StaleAttempt) as rejection:
        fence.enter(G, attempt, "second", 1.0)
    assert (rejection.value.attempt, rejection.value.last_attempt) == (attempt, 1)


def test_an_ended_generation_is_remembered_for_a_minute() -> None:
    fence: Fence[str] = Fence()
    fence.enter(G, 1, "first", 0.0)
    fence.leave(G, "first", 10.0)
    with pytest.raises(StaleAttempt):
        fence.enter(G, 1, "late", 10.0 + RETENTION_S)
    assert fence.enter(G, 1, "much later", 10.1 + RETENTION_S) is None
    fence.leave(G, "much later", 100.0)
    assert fence.enter(G, 2, "retry", 101.0) is None, "a higher attempt is admitted, with no older run to stop"


def test_a_replaced_run_leaves_no_state() -> None:
    fence: Fence[str] = Fence()
    fence.enter(G, 0, "first", 0.0)
    fence.enter(G, 1, "second", 1.0)
    fence.leave(G, "first", 2.0)
    assert fence.enter(G, 2, "third", 3.0) == "second"


def test_a_long_generation_is_remembered_while_it_runs() -> None:
    fence: Fence[str] = Fence()
    fence.enter(G, 0, "first", 0.0)
    fence.leave(G, "first", 1.0)
    fence.enter(G, 1, "second", 2.0)
    with pytest.raises(StaleAttempt):
        fence.enter(G, 1, "third", 1000.0)


def test_the_number_of_remembered_generations_is_bounded() -> None:
    fence: Fence[int] = Fence()
    for number in range(MAX_RETAINED + 100):
        fence.enter(number.to_bytes(16), 0, number, 0.0)
        fence.leave(number.to_bytes(16), number, 0.0)
    assert len(fence) == MAX_RETAINED


STEPS = st.lists(st.tuples(st.sampled_from([G, H]), st.integers(0, 3), st.booleans(), st.floats(0, 40)), max_size=40)


@given(STEPS)
def test_each_generation_has_one_active_run_and_increasing_attempts_for_any_input(steps: list[tuple[bytes, int, bool, float]]) -> None:
    fence: Fence[object] = Fence()
    running: dict[bytes, object] = {}
    last: dict[bytes, tuple[int, float]] = {}
    now = 0.0
    for generation, attempt, is_exporting, passed_s in steps:
        now += passed_s
        if is_exporting and generation in running:
            fence.leave(generation, running.pop(generation), now)
            last[generation] = (last[generation][0], now)
            continue
        run = object()
        try:
            older = fence.enter(generation, attempt, run, now)
        except StaleAttempt:
            assert attempt <= last[generation][0]
            continue
        assert older is running.get(generation)
        known = last.get(generation)
        assert known is None or attempt > known[0] or (generation not in running and now - known[1] > RETENTION_S)
        running[generation], last[generation] = run, (attempt, now)
