"""Backoff after failures on a worker: how long it lasts, what ends it, and that every policy respects it."""

import math
import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st
from placement_cases import Case, worker

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import LoadWillBeRetried, ModelLoadFailed, NoWorkers
from roost.cluster.limits import HALF_OPEN_AFTER
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import ModelFailure, WorkerState
from roost.scheduler import inputs
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.explain.records import DecisionRecords
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.registry import policy_names
from roost.scheduler.state.failures import JITTER, LONGEST_BACKOFF_S, FailureTracker, backoff_s, strikes

MODEL = "llama-7b"


def failing(loads: int = 0, calls: int = 0) -> dict[str, ModelFailure]:
    return {MODEL: ModelFailure(loads, calls, "no such file")}


@pytest.mark.parametrize(
    ("reported", "at_most_s"),
    [
        (ModelFailure(), 0.0),
        (ModelFailure(1), 1.0),
        (ModelFailure(2), 2.0),
        (ModelFailure(5), 16.0),
        (ModelFailure(9), 256.0),
        (ModelFailure(10), 300.0),
        (ModelFailure(2**32 - 1), 300.0),
        (ModelFailure(0, HALF_OPEN_AFTER - 1), 0.0),
        (ModelFailure(0, HALF_OPEN_AFTER), 1.0),
        (ModelFailure(0, HALF_OPEN_AFTER + 3), 8.0),
        (ModelFailure(1, HALF_OPEN_AFTER), 2.0),
    ],
)
def test_the_backoff_doubles_from_a_second_to_five_minutes(reported: ModelFailure, at_most_s: float) -> None:
    assert backoff_s(strikes(reported)) == at_most_s


def tracker_after(reports: Sequence[tuple[int, int]], seed: int) -> FailureTracker:
    """Report the consecutive failed loads and lost calls once a second."""
    failures, rng = FailureTracker(), random.Random(seed)
    for second, (loads, calls) in enumerate(reports):
        reported = failing(loads, calls) if loads or calls else {}
        failures.apply_report(worker("w", failing=reported), float(second), rng)
    return failures


counts = st.tuples(st.integers(0, 12), st.integers(0, 12))


@given(st.lists(counts, min_size=1, max_size=20), st.integers(0, 2**32))
def test_a_backoff_depends_only_on_the_last_report_and_never_exceeds_its_length(reports: list[tuple[int, int]], seed: int) -> None:
    failures, last = tracker_after(reports, seed), ModelFailure(*reports[-1])
    passed = failures.failing_workers(MODEL)
    assert bool(passed) is bool(strikes(last))
    for each in passed:
        assert each.until <= len(reports) - 1 + backoff_s(max(strikes(ModelFailure(*report)) for report in reports))
        assert each.until >= backoff_s(strikes(last)) * (1.0 - JITTER)


@given(st.lists(counts, min_size=1, max_size=20), st.integers(0, 2**32))
def test_failures_are_restored_from_a_snapshot(reports: list[tuple[int, int]], seed: int) -> None:
    failures, again = tracker_after(reports, seed), FailureTracker()
    again.restore(failures.snapshot())
    assert (again.failing_workers(MODEL), again.snapshot()) == (failures.failing_workers(MODEL), failures.snapshot())


def test_a_repeated_report_does_not_restart_the_backoff() -> None:
    failures, rng = FailureTracker(), random.Random(1)
    failures.apply_report(worker("w", failing=failing(1)), 0.0, rng)
    first = failures.failing_workers(MODEL)
    failures.apply_report(worker("w", failing=failing(1)), 0.9, rng)
    assert failures.failing_workers(MODEL) == first


def test_failures_are_forgotten_with_a_new_epoch_or_a_removed_worker() -> None:
    view = ClusterView()
    decider = Decider(view, SchedulerConfig("d"), rng=random.Random(1))
    decider.handle_event(inputs.Reported(worker("a", failing=failing(3)), is_streamed=True), 0.0)
    assert [each.node_id for each in decider.placer.failures.failing_workers(MODEL)] == ["a"]
    decider.handle_event(inputs.Reported(worker("a", epoch=2), is_streamed=True), 0.1)
    assert decider.placer.failures.by_model == {}
    decider.handle_event(inputs.Reported(worker("a", epoch=2, sequence=2, failing=failing(1)), is_streamed=True), 0.2)
    decider.handle_event(inputs.Forgotten("a"), 0.3)
    assert decider.placer.failures.by_model == {}


@pytest.mark.parametrize("policy", policy_names())
@pytest.mark.parametrize("plane", ["central", "gossip"])
def test_no_policy_chooses_a_worker_in_backoff_after_a_failed_load(policy: str, plane: str) -> None:
    decider = Decider(ClusterView(), SchedulerConfig("d", policy, is_view_shared=plane == "gossip"), rng=random.Random(3))
    for state in (worker("bad", failing=failing(1)), worker("good", busy_slots=1, queue_depth=3)):
        decider.handle_event(inputs.Reported(state, is_streamed=True), 0.0)
    early = {schedule(decider, 0.5 * number / 20).worker_id for number in range(20)}
    assert early == {"good"}
    others = {schedule(decider, 0.6, model="phi-2").worker_id for _ in range(20)}
    assert "bad" in others  # nothing is known against it there


def schedule(decider: Decider, now: float, model: str = MODEL, **fields: object) -> Decision:
    decision = decider.schedule(PlacementRequest("r", model, **fields), now)  # type: ignore[arg-type]
    assert isinstance(decision, Decision)
    return decision


@pytest.mark.parametrize("policy", policy_names())
def test_after_the_backoff_a_worker_is_tried_with_one_request_at_a_time(policy: str) -> None:
    case = Case(policy, [worker("bad", failing=failing(1)), worker("good", queue_depth=30)])
    tried = [case.decide(now=1.01).worker_id for _ in range(20)]
    assert tried.count("bad") <= 1
    case = Case(policy, [worker("bad", failing=failing(1))])
    assert case.decide(now=1.01).worker_id == "bad"
    with pytest.raises(LoadWillBeRetried, match=r"llama-7b.*no such file"):
        case.decide(now=1.02)


def test_a_worker_is_half_open_after_three_lost_calls_and_recovers_after_one_success() -> None:
    def at(sequence: int, calls: int) -> list[WorkerState]:
        reported = failing(calls=calls) if calls else {}
        return [
            worker("breaks", MODEL, sequence=sequence, failing=reported),
            worker("far", sequence=sequence, queue_depth=20, busy_slots=1),
        ]

    case = Case("affinity", at(1, HALF_OPEN_AFTER - 1))
    assert case.decide().worker_id == "breaks"
    for state in at(2, HALF_OPEN_AFTER):
        case.view.apply(state, 1.0, is_streamed=True)
    assert [case.decide(now=now).worker_id for now in (1.1, 1.5)] == ["far", "far"]
    case.placer.advance(10.0)
    assert [case.decide(now=10.0).worker_id for _ in range(3)] == ["breaks", "far", "far"]
    for state in at(3, 0):
        case.view.apply(state, 11.0, is_streamed=True)
    assert [case.decide(now=20.0).worker_id for _ in range(3)] == ["breaks"] * 3


def test_a_possibly_healthy_worker_is_chosen_if_there_is_no_other() -> None:
    silent = {MODEL: ModelFailure(0, HALF_OPEN_AFTER, "it says nothing", may_be_healthy=True)}
    case = Case("affinity", [worker("slow", MODEL, failing=silent), worker("far", queue_depth=20, busy_slots=1)])
    assert [case.decide(now=now).worker_id for now in (0.1, 0.2)] == ["far", "far"]
    assert [case.decide(now=now, excluded=frozenset({"far"})).worker_id for now in (0.3, 0.4)] == ["slow", "slow"]


def answers(decider: Decider) -> list[ResultEffect]:
    return [effect for effect in decider.effects() if isinstance(effect, ResultEffect)]


def alone(loads: int, **config: object) -> Decider:
    decider = Decider(ClusterView(), SchedulerConfig("d", **config), rng=random.Random(1), records=DecisionRecords())  # type: ignore[arg-type]
    decider.handle_event(inputs.Reported(worker("only", failing=failing(loads)), is_streamed=True), 0.0)
    return decider


def test_a_request_that_may_queue_waits_for_the_backoff_that_ends_first() -> None:
    decider = alone(3)
    decider.handle_event(inputs.Reported(worker("sooner", failing=failing(1)), is_streamed=True), 0.0)
    ticket = decider.schedule(PlacementRequest("r", MODEL, may_queue=True), 0.0)
    assert isinstance(ticket, Ticket)
    decider.handle_timer(0.0)
    due = decider.next_timer()
    assert due is not None
    assert 1.0 - JITTER <= due <= 1.0
    decider.handle_timer(due)
    (answered,) = answers(decider)
    assert isinstance(answered.result, Decision)
    assert (answered.ticket, answered.result.worker_id) == (ticket, "sooner")


def test_a_request_that_may_not_queue_gets_the_cause_and_a_retry_time() -> None:
    decider = alone(1)
    with pytest.raises(LoadWillBeRetried, match=r"llama-7b.*no such file") as rejected:
        decider.schedule(PlacementRequest("r", MODEL), 0.0)
    assert 1.0 - JITTER <= rejected.value.retry_after_s <= 1.0
    (record,) = decider.records.of("r")  # type: ignore[union-attr]
    (skipped,) = record.skipped
    assert skipped.node_id == "only"
    assert all(value in skipped.why for value in ("load", "no such file"))


@pytest.mark.parametrize(("loads", "deadline_s", "error"), [(1, 0.2, NoWorkers), (2, 0.0, ModelLoadFailed), (10, 0.0, ModelLoadFailed)])
def test_no_request_waits_for_a_backoff_beyond_its_deadline_or_after_repeated_failures(loads, deadline_s, error) -> None:
    decider = alone(loads)
    with pytest.raises(error, match=r"no such file"):
        decider.schedule(PlacementRequest("r", MODEL, may_queue=True, deadline_s=deadline_s), 0.0)
    assert decider.next_timer() is None


def test_a_queued_request_is_rejected_immediately_if_the_next_retry_is_too_far_off() -> None:
    decider = alone(1)
    decider.schedule(PlacementRequest("r", MODEL, may_queue=True, deadline_s=5.0), 0.0)
    decider.handle_event(inputs.Reported(worker("only", sequence=2, failing=failing(6)), is_streamed=True), 0.1)
    (answered,) = answers(decider)
    assert isinstance(answered.result, ModelLoadFailed)
    (record,) = decider.records.of("r")  # type: ignore[union-attr]
    assert (record.result, record.waited_s) == (answered.result, 0.1)


def test_a_queued_request_is_bound_immediately_when_a_worker_clears_its_failures() -> None:
    decider = alone(1)
    decider.schedule(PlacementRequest("r", MODEL, may_queue=True), 0.0)
    decider.handle_timer(0.0)
    assert answers(decider) == []
    decider.handle_event(inputs.Reported(worker("only", sequence=2), is_streamed=True), 0.2)
    (answered,) = answers(decider)
    assert isinstance(answered.result, Decision)
    (record,) = decider.records.of("r")  # type: ignore[union-attr]
    assert (record.decided_at, record.waited_s) == (0.2, 0.2)


def test_a_request_keeps_waiting_while_there_is_no_worker() -> None:
    decider = Decider(ClusterView(), SchedulerConfig("d"), rng=random.Random(1))
    with pytest.raises(NoWorkers):
        decider.schedule(PlacementRequest("r", MODEL), 0.0)
    assert decider.placer.failures.backoff_remaining_s(PlacementRequest("r", MODEL), decider.placer.fleet, 0.0) == math.inf


def test_a_decision_lists_the_skipped_workers() -> None:
    decider = alone(2)
    decider.handle_event(inputs.Reported(worker("good"), is_streamed=True), 0.0)
    schedule(decider, 0.1)
    (record,) = decider.records.of("r")  # type: ignore[union-attr]
    assert [each.node_id for each in record.skipped] == ["only"]
    assert 2.0 * (1.0 - JITTER) <= record.skipped[0].until <= LONGEST_BACKOFF_S
