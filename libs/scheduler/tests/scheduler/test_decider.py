"""The scheduler core with time as an argument: events and requests in, effects out."""

import random
from dataclasses import replace
from pathlib import Path

import pytest
from decider_histories import replayed
from hypothesis import given, settings
from hypothesis import strategies as st
from placement_cases import MODELS, Case, timings, worker
from recorded_histories import History

from roost.cluster.decision import Cost, Decision, PlacementRequest
from roost.cluster.errors import InvalidField, NoCapacity
from roost.cluster.view import SETTLE_S, ClusterView
from roost.cluster.worker_state import CacheResult, CatalogueModel, DecisionOutcome, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.inputs import Reported, ReportTimeoutCheck
from roost.scheduler.plans.plan import PlannedLoad
from roost.scheduler.plans.replication.controller import ReplicaController
from roost.scheduler.policies.choice import Deferral
from roost.scheduler.queueing.dispatcher import RETRY_S
from roost.scheduler.registry import policy_names
from roost.scheduler.state.reservations import LOAD_COMMAND_TIMEOUT_S

HISTORIES = sorted((Path(__file__).parent / "histories").glob("*.txt"))


@pytest.mark.parametrize("file", HISTORIES, ids=lambda file: file.stem)
def test_a_history_produces_its_recorded_effects(file: Path) -> None:
    """`python libs/scheduler/tests/scheduler/support/decider_histories.py --rewrite histories/*.txt` regenerates the files."""
    assert replayed(file.read_text()) == file.read_text()


def decider_of(*states: WorkerState, policy: str = "weighted-score", max_workers: int = 100) -> Decider:
    view = ClusterView(catalogue=MODELS, max_workers=max_workers)
    decider = Decider(view, SchedulerConfig("c", policy), rng=random.Random(1))
    for state in states:
        decider.handle_event(Reported(state, is_streamed=True, stream=1), 0.0)
    decider.effects()
    return decider


def schedule(decider: Decider, now: float = 0.1) -> Decision:
    answer = decider.schedule(PlacementRequest("r", "llama-7b"), now)
    assert isinstance(answer, Decision)
    return answer


def test_an_older_epoch_is_rejected_with_the_known_later_epoch() -> None:
    decider = decider_of(worker("w", epoch=7))
    for late, later in ((worker("w", epoch=6, sequence=99), 7), (worker("w", epoch=7, sequence=1), 0)):
        assert not decider.handle_event(Reported(late, is_streamed=True, stream=2), 1.0)
        assert decider.newer_epoch(late) == later


def test_an_outcome_drops_the_reservation_and_corrects_the_statistics() -> None:
    decider = decider_of(worker("w", "llama-7b"))
    decision = schedule(decider)
    assert decider.placer.reserved("w") == 1
    outcome = DecisionOutcome(decision.decision_id, CacheResult.COLD_START)
    decider.handle_event(Reported(worker("w", "llama-7b", sequence=2, outcomes=(outcome,)), is_streamed=True, stream=1), 0.2)
    statistics = decider.placer.statistics
    assert decider.placer.reserved("w") == 0
    assert (statistics.hits, statistics.cold_starts, statistics.total_requests) == (0, 1, 1)


def test_a_stale_report_settles_nothing() -> None:
    decider = decider_of(worker("w", "llama-7b", sequence=5))
    outcome = DecisionOutcome(schedule(decider).decision_id, CacheResult.HIT)
    assert not decider.handle_event(Reported(worker("w", sequence=4, outcomes=(outcome,)), is_streamed=True, stream=1), 0.2)
    assert decider.placer.reserved("w") == 1


def test_reservations_expire_with_time_alone() -> None:
    decider = decider_of(worker("w", "llama-7b"))
    schedule(decider)
    decider.handle_event(ReportTimeoutCheck(), 9.0)
    assert decider.placer.reservations == 0


def test_one_worker_too_many_is_rejected() -> None:
    decider = decider_of(worker("a"), max_workers=1)
    with pytest.raises(NoCapacity):
        decider.handle_event(Reported(worker("b"), is_streamed=True), 1.0)


@pytest.mark.parametrize(
    ("field", "value"),
    [("aging_s", 0.0), ("longest_wait_s", float("inf")), ("reservation_bound_s", -1.0), ("capacity", 0), ("plans", ("hopes",))],
)
def test_an_invalid_config_is_rejected_by_field(field: str, value: object) -> None:
    with pytest.raises(InvalidField, match=field):
        SchedulerConfig("d", **{field: value})  # type: ignore[arg-type]


def test_the_configured_aging_orders_the_queue() -> None:
    commands = {}
    for aging_s in (0.1, 1000.0):
        decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d", aging_s=aging_s), rng=random.Random(1))
        decider.schedule(PlacementRequest("old", "llama-7b", 0, may_queue=True), 0.0)
        decider.schedule(PlacementRequest("high", "llama-7b", 5, may_queue=True), 5.0)
        decider.handle_event(Reported(worker("w", "llama-7b", slots=2, timings=timings(llama_7b=(0.1, 2.0))), is_streamed=True), 6.0)
        commands[aging_s] = [each.ticket.request.request_id for each in decider.effects() if isinstance(each, ResultEffect)]
    assert commands == {0.1: ["old", "high"], 1000.0: ["high", "old"]}


@pytest.mark.parametrize("policy", policy_names())
@settings(max_examples=15)
@given(seed=st.integers(0, 2**32))
@pytest.mark.slow
def test_every_ticket_is_resolved_or_cancelled_once_and_within_the_maximum_wait(policy: str, seed: int) -> None:
    """The history removes each ticket when it is resolved, and fails if that ticket is not queued."""
    history = History(policy, seed)
    history.run_steps(200)
    waiting = history.decider.dispatcher
    assert len(history._tickets) == waiting.count <= 9
    assert all(ticket in waiting for ticket in history._tickets)
    history.now += 4.0
    history._fire_timer()
    assert waiting.count == len(history._tickets) == 0
    assert history.decider.next_timer() is None


def test_a_replica_is_requested_once_per_load_command_timeout() -> None:
    case, cost = Case("expected-wait", [worker("v"), worker("w")]), (0.0,)
    copies = ReplicaController(case.placer.plan_context, ["copies"])
    deferral = Deferral(0.1, cost, "w")  # type: ignore[arg-type]  # what it costs does not matter
    request = PlacementRequest("r", "a")
    observed = [
        copies.on_deferred(request, deferral, now)
        for now in (0.0, 0.5 * LOAD_COMMAND_TIMEOUT_S, LOAD_COMMAND_TIMEOUT_S, 1.5 * LOAD_COMMAND_TIMEOUT_S)
    ]
    assert [planned and planned[:2] for planned in observed] == [("w", "a"), None, ("w", "a"), None]
    load = copies.on_deferred(PlacementRequest("r", "b"), deferral, 0.5)
    assert load is not None
    assert load == PlannedLoad("w", "b", load.why)
    assert copies.on_deferred(request, replace(deferral, replicate_to=""), 9.0) is None


def test_the_next_replica_is_requested_once_the_last_one_is_ready() -> None:
    case = Case("expected-wait", [worker("v"), worker("w")])
    copies, deferral, request = (
        ReplicaController(case.placer.plan_context, ["copies"]),
        Deferral(0.1, Cost(1.0), "w"),
        PlacementRequest("r", "llama-7b"),
    )
    assert copies.on_deferred(request, deferral, 0.0)
    case.view.apply(worker("w", "llama-7b", sequence=2), 0.1, is_streamed=True)
    load = copies.on_deferred(request, replace(deferral, replicate_to="v"), 0.1)
    assert load is not None
    assert load == PlannedLoad("v", "llama-7b", load.why)


def answered(decider: Decider) -> list[str]:
    """Return each queued request's result: the worker and action, or the rejection reason."""
    results = [each.result for each in decider.effects() if isinstance(each, ResultEffect)]
    return [f"{each.action.value} on {each.worker_id}" if isinstance(each, Decision) else each.reason for each in results]


@pytest.mark.parametrize("wanted", ["llama-7b", "own"])
def test_a_scheduler_back_from_an_outage_loads_nothing_until_holders_have_had_time_to_report(wanted: str) -> None:
    """`own` is a model that only the second worker's catalogue has."""
    own = CatalogueModel("own", "simulated", 10)
    decider = Decider(ClusterView(), SchedulerConfig("d"), rng=random.Random(1))
    decider.schedule(PlacementRequest("r", wanted, may_queue=True), 0.0)
    decider.handle_event(Reported(worker("first", sequence=700), is_streamed=True), 0.1)
    decider.schedule(PlacementRequest("s", wanted, may_queue=True), 0.2)
    decider.handle_timer(0.3)
    assert answered(decider) == []
    decider.handle_event(Reported(worker("second", wanted, slots=2, sequence=900, catalogue=(*MODELS, own)), is_streamed=True), 0.4)
    assert answered(decider) == ["serve on second"] * 2


def test_after_a_network_outage_nothing_is_loaded_on_the_first_worker_to_report() -> None:
    decider = decider_of(worker("first"), worker("second", "llama-7b"), policy="expected-wait")
    for second in range(1, 14):
        decider.handle_event(ReportTimeoutCheck(), float(second))
    decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True), 14.0)
    for node_id, models, at in (("first", (), 15.0), ("second", ("llama-7b",), 15.2)):
        assert answered(decider) == []
        decider.handle_event(Reported(worker(node_id, *models, sequence=9), is_streamed=True, stream=2), at)
    assert answered(decider) == ["serve on second"]


def test_an_absent_model_is_loaded_once_all_workers_have_had_time_to_return() -> None:
    decider = Decider(ClusterView(), SchedulerConfig("d"), rng=random.Random(1))
    decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True), 0.0)
    decider.schedule(PlacementRequest("r", "nonsense", may_queue=True), 0.0)
    decider.handle_event(Reported(worker("first", sequence=700), is_streamed=True), 0.1)
    found: list[str] = []
    while len(found) < 2:
        at = decider.next_timer()
        assert at is not None
        decider.handle_event(ReportTimeoutCheck(), at)
        decider.handle_timer(at)
        found += answered(decider)
        assert not found or 0.1 + SETTLE_S <= at <= 0.1 + SETTLE_S + RETRY_S
    assert sorted(found) == ["UNKNOWN_MODEL", "cold_start on first"]


def test_a_starting_cluster_does_not_wait_for_more_workers() -> None:
    decider = Decider(ClusterView(), SchedulerConfig("d"), rng=random.Random(1))
    decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True), 0.0)
    decider.handle_event(Reported(worker("first", sequence=1), is_streamed=True), 0.1)
    assert answered(decider) == ["cold_start on first"]
