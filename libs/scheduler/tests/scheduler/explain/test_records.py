"""The history of recent decisions."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from placement_cases import GB, MODELS, timings, worker

from roost.cluster.conversations import MAX_REPORTED, HeldConversation, mark_ends
from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import NoWorkers
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CacheResult, DecisionOutcome, ModelPhase, ModelStatus, WorkerState
from roost.scheduler.explain.records import MAX_CONSIDERED, DecisionRecords, SingleRequestRecords
from roost.scheduler.placer import Placer
from roost.scheduler.registry import policy_names


def placer_of(*states: WorkerState, policy: str = "expected-wait", capacity: int = 100) -> Placer:
    view = ClusterView(catalogue=MODELS)
    placer = Placer(view, policy, rng=random.Random(3), scheduler_id="d", records=DecisionRecords(capacity))
    for state in states:
        view.apply(state, 0.0, is_streamed=True)
    return placer


def schedule(placer: Placer, request_id: str = "r", model: str = "llama-7b", now: float = 1.0) -> Decision:
    return placer.decide(PlacementRequest(request_id, model), now)


def records_of(placer: Placer) -> DecisionRecords:
    assert placer.records is not None
    return placer.records


def test_a_decision_is_recorded_with_its_candidates_and_their_costs() -> None:
    busy = {"llama-7b": ModelStatus("llama-7b", ModelPhase.READY, 13 * GB, in_flight=1, queued=2)}
    placer = placer_of(
        worker("busy", models=busy, busy_slots=1, queue_depth=2, timings=timings(llama_7b=(2.0, 60.0))),
        worker("idle", timings=timings(llama_7b=(2.0, 60.0))),
    )
    decision = schedule(placer)
    [record] = records_of(placer).of("r")
    assert record.result == decision
    assert record.decided_at == 1.0
    chosen, *others = record.considered
    assert (chosen.entry.state.node_id, chosen.entry.state.queue_depth, chosen.reserved) == ("busy", 2, 0)
    assert chosen.cost is not None
    assert chosen.cost.queue_s == decision.estimated_wait_s == 6.0
    assert chosen.cost.total_s <= min((other.cost.total_s for other in others if other.cost is not None), default=60.0)


def test_reservations_are_recorded_as_they_were_before_the_decision() -> None:
    placer = placer_of(worker("w", "llama-7b"))
    for number in range(3):
        schedule(placer, f"r{number}")
    assert [records_of(placer).of(f"r{number}")[0].considered[0].reserved for number in range(3)] == [0, 1, 2]


def test_the_outcome_is_added_when_the_worker_reports_it() -> None:
    placer = placer_of(worker("w", "llama-7b"))
    decision = schedule(placer)
    assert records_of(placer).of("r")[0].outcome is None
    placer.settle("w", [DecisionOutcome(decision.decision_id, CacheResult.HIT)], 2.5)
    placer.settle("w", [DecisionOutcome(decision.decision_id, CacheResult.JOIN)], 9.0)  # reported again after a lost stream
    [record] = records_of(placer).of("r")
    assert (record.outcome, record.settled_at) == (CacheResult.HIT, 2.5)


def test_a_later_report_does_not_change_a_record() -> None:
    placer = placer_of(worker("w", "llama-7b", queue_depth=1, busy_slots=1))
    schedule(placer)
    placer._view.apply(worker("w", "llama-7b", queue_depth=50, sequence=2), 2.0, is_streamed=True)
    assert records_of(placer).of("r")[0].considered[0].entry.state.queue_depth == 1


def test_retries_and_rejections_of_one_request_are_listed_in_order() -> None:
    placer = placer_of(worker("one", "llama-7b"), worker("two", "llama-7b"))
    first = schedule(placer)
    second = placer.decide(PlacementRequest("r", "llama-7b", excluded=frozenset({first.worker_id})), 2.0)
    rejection = NoWorkers("none is left")
    records_of(placer).record_rejection(PlacementRequest("r", "llama-7b"), rejection, 3.0)
    assert [record.result for record in records_of(placer).of("r")] == [first, second, rejection]


@pytest.mark.parametrize("policy", policy_names())
def test_every_policy_is_recorded_with_its_choice_first_and_at_most_eight(policy: str) -> None:
    placer = placer_of(*(worker(f"w{number}", "llama-7b") for number in range(30)), policy=policy)
    decision = schedule(placer)
    considered = records_of(placer).of("r")[0].considered
    assert considered[0].entry.state.node_id == decision.worker_id
    names = [each.entry.state.node_id for each in considered]
    assert len(names) == len(set(names)) <= MAX_CONSIDERED


@given(st.integers(1, 6), st.lists(st.integers(0, 4), max_size=40))
def test_only_the_most_recent_decisions_are_kept(capacity: int, requested: list[int]) -> None:
    placer = placer_of(worker("w", "llama-7b"), capacity=capacity)
    for number in requested:
        schedule(placer, f"r{number}")
    records = records_of(placer)
    kept = requested[-capacity:]
    assert len(records) == len(kept)
    for number in range(5):
        assert len(records.of(f"r{number}")) == kept.count(number)


@pytest.mark.parametrize("policy", policy_names())
def test_keeping_records_changes_no_decision(policy: str) -> None:
    def decisions(records: DecisionRecords | None) -> list[Decision]:
        view = ClusterView(catalogue=MODELS)
        placer = Placer(view, policy, rng=random.Random(3), scheduler_id="d", records=records)
        for number in range(5):
            view.apply(worker(f"w{number}", *(("llama-7b",) if number < 2 else ())), 0.0, is_streamed=True)
        return [schedule(placer, f"r{number}", now=number / 10) for number in range(60)]

    assert decisions(None) == decisions(DecisionRecords(10))


def test_a_requests_wait_time_is_kept_however_many_others_queue_after_it() -> None:
    records = SingleRequestRecords("wanted", capacity=2)
    for name in ("wanted", "a", "b", "c"):
        records.record_wait(name, 1.5, 2.0)
        records.record_rejection(PlacementRequest(name, "m"), NoWorkers("none came"), 2.0)
    assert [each.waited_s for each in records.of("wanted")] == [1.5]


@pytest.mark.parametrize("policy", ["expected-wait", "affinity"])
def test_a_record_does_not_keep_a_workers_conversations_alive(policy) -> None:
    marks = len(mark_ends(2000))
    held = {at: HeldConversation(at, "llama-7b", 0, 2000, (at,) * marks, 500) for at in range(MAX_REPORTED)}
    placer = placer_of(worker("a", queue_depth=2, conversations=held), policy=policy)
    schedule(placer)
    [record] = records_of(placer).of("r")
    assert [(each.entry.state.queue_depth, len(each.entry.state.conversations)) for each in record.considered] == [(2, 0)]
