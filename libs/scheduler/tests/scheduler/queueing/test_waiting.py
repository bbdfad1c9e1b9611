"""With default settings, a busy cluster makes requests wait, and only a cluster without workers is an outage."""

import random

import pytest
from placement_cases import GB, MODELS, timings, worker

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import NoCapacity, NoWorkers
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import ModelFailure, ModelPhase, ModelStatus
from roost.scheduler.config import LONGEST_WAIT_S, SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import LoadEffect, ResultEffect
from roost.scheduler.inputs import Reported
from roost.scheduler.queueing.dispatcher import OUTAGE_S
from roost.scheduler.queueing.model_queue import Ticket

LONG = timings(llama_7b=(600.0, 60.0), phi_2=(1.0, 60.0))


def report(decider, now, name="w", **fields):
    decider.handle_event(Reported(worker(name, **{"timings": LONG, "sequence": 1 + int(now), **fields}), is_streamed=True), now)


def serving(**in_flight):
    """The fields of a worker that has one server with 64 slots for each of these models."""
    names = {name.replace("_", "-"): requests for name, requests in in_flight.items()}
    models = {name: ModelStatus(name, ModelPhase.READY, 5 * GB, min(64, n), max(0, n - 64), max_parallel=64) for name, n in names.items()}
    busy, queued = sum(each.in_flight for each in models.values()), sum(each.queued for each in models.values())
    return {"models": models, "slots": 64 * len(models), "busy_slots": busy, "queue_depth": queued}


def queued_behind_long_responses():
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d"), rng=random.Random(1))
    report(decider, 0.0, **serving(llama_7b=64))
    assert isinstance(decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True), 0.0), Ticket)
    return decider


def results_between(decider, start_s, end_s):
    found = []
    for now in range(int(start_s), int(end_s) + 1):
        decider.handle_timer(float(now))
        found += [type(effect.result) for effect in decider.effects() if isinstance(effect, ResultEffect)]
    return found


def test_a_request_waits_for_a_ten_minute_response_and_is_then_served() -> None:
    decider = queued_behind_long_responses()
    assert results_between(decider, 1, 600) == []
    report(decider, 600.0, **serving(llama_7b=63))
    assert results_between(decider, 600, 601) == [Decision]


def test_the_longest_wait_ends_with_a_request_to_retry() -> None:
    decider = queued_behind_long_responses()
    assert results_between(decider, 1, LONGEST_WAIT_S - 1) == []
    assert results_between(decider, LONGEST_WAIT_S, LONGEST_WAIT_S) == [NoCapacity]


def test_an_outage_is_timed_from_the_loss_of_the_last_worker() -> None:
    decider = queued_behind_long_responses()
    assert results_between(decider, 1, 100) == []
    report(decider, 100.0, **serving(llama_7b=64), is_draining=True)
    assert results_between(decider, 100, 100 + OUTAGE_S - 1) == []
    assert results_between(decider, 100 + OUTAGE_S, 102 + OUTAGE_S) == [NoWorkers]


def test_requests_wait_while_a_crashed_server_restarts_for_its_trial_request() -> None:
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d"), rng=random.Random(1))
    report(decider, 0.0, loading={"llama-7b": 90.0}, failing={"llama-7b": ModelFailure(lost_calls=2)})
    assert isinstance(decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True), 0.0), Ticket)
    assert results_between(decider, 1, 90) == []
    report(decider, 90.0, **serving(llama_7b=0))
    assert results_between(decider, 90, 91) == [Decision]


def test_one_models_backlog_on_a_worker_does_not_hold_up_another_model_there() -> None:
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d"), rng=random.Random(1))
    report(decider, 0.0, **serving(llama_7b=64 + 200, phi_2=0))
    decision = decider.schedule(PlacementRequest("r", "phi-2", may_queue=True), 0.0)
    assert isinstance(decision, Decision)
    assert decision.estimated_wait_s == 0


def test_a_full_model_gets_a_replica_although_its_workers_other_server_is_idle() -> None:
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d", can_send_commands=True), rng=random.Random(1))
    memory = {"memory_capacity_bytes": 80 * GB, "timings": timings(llama_7b=(20.0, 60.0))}
    report(decider, 0.0, **serving(llama_7b=62, phi_2=0), **memory)
    report(decider, 0.0, "idle", slots=4, **memory)
    for number in range(40):
        decider.schedule(PlacementRequest(f"r{number}", "llama-7b", may_queue=True), 10.0 + number / 100)
    assert [(each.node_id, each.model) for each in decider.effects() if isinstance(each, LoadEffect)] == [("idle", "llama-7b")]


@pytest.mark.parametrize("now", [0.1, 0.3], ids=["before its expected end", "after its expected end"])
def test_a_request_stays_queued_for_a_busy_replica_while_another_loads(now: float) -> None:
    """The load may be late or fail, and a request that was sent to it would wait although the replica has become free."""
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d", can_send_commands=True), rng=random.Random(1))
    report(decider, 0.0, **serving(llama_7b=64))
    report(decider, 0.0, "restarted", loading={"llama-7b": 0.2})
    assert isinstance(decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True), now), Ticket)
    report(decider, 0.4, **serving(llama_7b=63), sequence=2)
    decider.handle_timer(0.5)
    assert [each.result.worker_id for each in decider.effects() if isinstance(each, ResultEffect)] == ["w"]
