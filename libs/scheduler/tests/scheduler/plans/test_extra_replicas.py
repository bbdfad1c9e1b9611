"""Replicas in spare memory: which queueing delay counts towards one, when it is created, and where. Time is an argument."""

import math

import pytest
from placement_cases import GB, MODELS, Case, timings, worker

from roost.cluster.decision import Cost, PlacementRequest
from roost.cluster.worker_state import CatalogueModel, WorkerState
from roost.scheduler.plans.plan import PlannedLoad
from roost.scheduler.plans.replication.controller import RECHECK_S, ReplicaController
from roost.scheduler.policies.choice import Choice, Deferral
from roost.scheduler.tuning.values import DEFAULT_TUNING

LOAD_S = 0.4
PRICE_S = DEFAULT_TUNING.free_replica_loads * LOAD_S
BEGAN, LASTS = 1.0, 1.0 + LOAD_S  # when delay starts to add up, and when a replica may first load
LATER = BEGAN + 2 * DEFAULT_TUNING.demand_window_s
MEASURED = timings(llama_7b=(0.1, LOAD_S), phi_2=(0.1, 1.0))
CAPACITY = {"memory_capacity_bytes": 20 * GB, "timings": MEASURED, "slots": 2}


def held(node_id: str, *ready: str, **fields: object) -> WorkerState:
    return worker(node_id, *ready, **{"memory_used_bytes": 5 * GB * len(ready)} | CAPACITY | fields)


class Harness:
    """A plan on a cluster that is notified of waiting requests. Its actions are sent to the workers."""

    def __init__(self, *states: WorkerState) -> None:
        self.case = Case("expected-wait", states)
        self.plan = ReplicaController(self.case.placer.plan_context, ["spare-memory"])
        assert self.on_wait(PRICE_S / 1000, BEGAN) is None

    def on_wait(
        self, waits_s: float, now: float = LASTS, *, model: str = "llama-7b", priority: int = 0, replicate_to: str = "", backlog: int = 0
    ) -> PlannedLoad | None:
        self.case.placer.advance(now)
        choice = Deferral(0.1, Cost(waits_s), replicate_to)
        load = next(iter(self.plan.on_wait(PlacementRequest("r", model, priority), choice, backlog, now)), None)
        if load is not None:
            self.case.placer.record_load_command(load.node_id, load.model, now)
        return load


def test_a_replica_is_created_when_the_accumulated_delay_reaches_its_cost_and_not_before() -> None:
    harness = Harness(held("w1", "llama-7b"), held("w2"))
    loads = [harness.on_wait(PRICE_S / 4) for _ in range(4)]
    assert [load and load.node_id for load in loads] == [None, None, None, "w2"]
    assert loads[3] is not None
    assert all(f"{seconds:.1f} s" in loads[3].why for seconds in (PRICE_S, LOAD_S))
    assert loads[3].evicts_no_other


def test_a_hundred_short_requests_waiting_for_a_running_load_cause_no_second_load() -> None:
    busy = held("w1", loading={"llama-7b": LOAD_S}, slots=64)
    harness = Harness(busy, held("w2"))
    for _ in range(100):
        harness.case.placer.record_arrival(PlacementRequest("r", "llama-7b"), BEGAN)
        assert harness.on_wait(PRICE_S, BEGAN) is None


def test_each_replica_needs_newly_accumulated_delay() -> None:
    harness = Harness(held("w1", "llama-7b"), held("w2"), held("w3"))
    first = harness.on_wait(PRICE_S)
    assert first is not None
    assert harness.on_wait(0.9 * PRICE_S) is None
    second = harness.on_wait(0.2 * PRICE_S, LASTS + LOAD_S)
    assert second is not None
    assert {first.node_id, second.node_id} == {"w2", "w3"}, "no worker gets a second command before it reports"
    assert harness.on_wait(PRICE_S, LASTS + 2 * LOAD_S) is None, "all have it, or will"


def test_old_queueing_delay_creates_no_replica() -> None:
    harness = Harness(held("w1", "llama-7b"), held("w2"))
    assert harness.on_wait(0.9 * PRICE_S) is None
    assert harness.on_wait(0.5 * PRICE_S, LASTS + 2 * DEFAULT_TUNING.demand_window_s) is None


@pytest.mark.parametrize(
    ("states", "holder"),
    [
        ([held("w2", "phi-2"), held("w3")], "w3"),
        ([held("w2", "phi-2", memory_used_bytes=15 * GB), held("w3", "phi-2")], "w3"),
        ([held("w2", "phi-2", memory_used_bytes=15 * GB)], None),
        ([held("w2", loading={"llama-7b": 1.0})], None),
    ],
    ids=["the least busy by demand", "one with free memory", "nothing is evicted", "nor is a load doubled"],
)
def test_a_replica_goes_to_a_worker_with_free_memory(states: list[WorkerState], holder: str | None) -> None:
    harness = Harness(held("w1", "llama-7b"), *states)
    for number in range(20):
        harness.case.placer.record_arrival(PlacementRequest(f"phi-{number}", "phi-2"), 0.05 * number)
    load = harness.on_wait(PRICE_S)
    assert (load and load.node_id) == holder


@pytest.mark.parametrize(
    ("llama", "phi", "holder"),
    [(40, 1, "w2"), (40, 40, None), (1, 1, None)],
    ids=["the replica is surplus", "it is needed", "one is enough of the other, too"],
)
def test_a_replica_is_evicted_for_a_busier_model_once_demand_no_longer_justifies_it(llama: int, phi: int, holder: str | None) -> None:
    harness = Harness(held("w1", "llama-7b", "phi-2"), held("w2", "phi-2", memory_used_bytes=10 * GB))
    for model, on_wait in (("llama-7b", llama), ("phi-2", phi)):
        for number in range(on_wait):  # in the first second, for 0.1 s each
            harness.case.placer.record_arrival(PlacementRequest(f"{model}-{number}", model), BEGAN)
    assert harness.on_wait(PRICE_S) is None, "it needs an eviction"
    load = harness.on_wait(LOAD_S, LASTS + RECHECK_S)
    assert (load and load.node_id) == holder


@pytest.mark.parametrize(("phi", "evicts"), [(40, True), (1, False)], ids=["beside a busy one", "beside an idle one"])
def test_a_replica_is_evicted_for_a_model_whose_only_worker_is_kept_busy_by_others(phi: int, evicts: bool) -> None:  # noqa: FBT001
    """One worker would cover the model's own demand, and 1 of 2 workers that of the evicted model."""
    full = {"memory_used_bytes": 10 * GB}
    harness = Harness(held("w1", "llama-7b", "phi-2", **full), held("w2", "gpt-neo", **full), held("w3", "gpt-neo", **full))
    for model, on_wait in (("llama-7b", 4), ("phi-2", phi), ("gpt-neo", 1)):
        for number in range(on_wait):
            harness.case.placer.record_arrival(PlacementRequest(f"{model}-{number}", model), BEGAN)
    assert (harness.on_wait(LOAD_S) is not None) == evicts


def test_higher_priority_delay_counts_more_and_delay_for_an_absent_model_counts_nothing() -> None:
    harness = Harness(held("w1", "llama-7b"), held("w2"))
    assert harness.on_wait(9 * PRICE_S, model="phi-2") is None, "its load is what it waits for"
    assert harness.on_wait(PRICE_S / 10, priority=9) is not None


@pytest.mark.parametrize(("busy_share", "loaded"), [(1.5 * DEFAULT_TUNING.busy_utilization, 1), (0.5 * DEFAULT_TUNING.busy_utilization, 0)])
def test_during_a_first_load_a_replica_is_created_only_if_its_slots_will_be_contended(busy_share: float, loaded: int) -> None:
    harness = Harness(held("w1", loading={"llama-7b": LOAD_S}), held("w2"))
    placer = harness.case.placer
    joins = PlacementRequest("r", "llama-7b")
    for _ in range(math.ceil(busy_share * 2 / 0.1)):  # in the first second, on two slots, for 0.1 s each
        placer.record_arrival(joins, LASTS)
    placer.advance(LASTS)
    candidate = placer.plan_context.fleet.get("w1")
    assert candidate is not None
    assert len(harness.plan.on_wait(joins, Choice(candidate, Cost(0.0, load_s=LOAD_S)), 0, LASTS)) == loaded


@pytest.mark.parametrize(("backlog", "loaded"), [(0, 0), (1, 1)])
def test_without_a_measured_service_time_the_decision_depends_on_slots_for_the_queued_requests(backlog: int, loaded: int) -> None:
    harness = Harness(held("w1", loading={"llama-7b": LOAD_S}, timings={}), held("w2", timings={}))
    assert (harness.on_wait(2.0, BEGAN, backlog=backlog) is not None) == loaded


@pytest.mark.parametrize(
    ("left_s", "memory_gb", "is_loaded"), [(9.0, 20, True), (4.0, 20, False), (9.0, 15, False)], ids=["early", "late", "in another's way"]
)
def test_with_memory_for_all_models_the_start_of_a_burst_predicts_its_size(left_s: float, memory_gb: int, *, is_loaded: bool) -> None:
    capacity = {"slots": 8, "timings": timings(llama_7b=(0.0, 10.0)), "memory_capacity_bytes": memory_gb * GB}
    harness = Harness(held("w1", loading={"llama-7b": left_s}, **capacity), held("w2", **capacity), held("w3", **capacity))
    assert (harness.on_wait(10.0, BEGAN, backlog=1) is not None) == is_loaded


def test_a_worker_already_loading_the_model_gets_no_second_command() -> None:
    harness = Harness(held("w1", "llama-7b"), held("w2"))
    assert harness.on_wait(PRICE_S, replicate_to="w2") is None


def test_delay_in_the_schedulers_queue_counts_too() -> None:
    harness = Harness(held("w1", "llama-7b"), held("w2"))
    harness.case.placer.advance(LASTS)
    candidate = harness.case.placer.plan_context.fleet.get("w1")
    assert candidate is not None
    backlog = round(PRICE_S / (0.1 / 2)) + 1  # each of them takes one of two slots for 0.1 s
    assert harness.plan.on_wait(PlacementRequest("r", "llama-7b"), Choice(candidate, Cost(0.0)), backlog, LASTS)


@pytest.mark.parametrize(("phi_requests", "at", "loaded"), [(0, LASTS, 0), (0, LATER, 1), (3, LATER, 0)])
def test_memory_needed_by_unplaced_models_is_not_spare(phi_requests: int, at: float, loaded: int) -> None:
    """In the first seconds any catalogue model may be requested next. Later only requested models count."""
    harness = Harness(held("w1", "llama-7b", memory_used_bytes=20 * GB), held("w2", memory_capacity_bytes=16 * GB))
    harness.case.placer.record_arrival(PlacementRequest("r", "llama-7b"), BEGAN)
    for number in range(phi_requests):
        harness.case.placer.record_arrival(PlacementRequest(f"phi-{number}", "phi-2"), at)
    assert (harness.on_wait(PRICE_S, at) is not None) == loaded


@pytest.mark.parametrize(
    ("slots", "busy", "on_wait", "other", "holder"),
    [
        pytest.param(8, 6, 20, held("w2"), "w2", id="slots are nearly all taken"),
        pytest.param(8, 4, 20, held("w2"), None, id="half of them are free"),
        pytest.param(1, 1, 20, held("w2"), None, id="one caller"),
        pytest.param(8, 6, 2, held("w2"), None, id="it is rarely requested"),
        pytest.param(8, 6, 20, held("w2", "phi-2", memory_used_bytes=10 * GB), None, id="nothing is evicted for it"),
    ],
)
def test_a_replica_is_created_before_any_request_waits(slots: int, busy: int, on_wait: int, other: WorkerState, holder: str | None) -> None:
    harness, request = Harness(held("w1", "llama-7b", "phi-2", slots=slots, busy_slots=busy), other), PlacementRequest("r", "llama-7b")
    for now in (BEGAN, *[LATER] * on_wait):
        harness.case.placer.record_arrival(request, now)
    load = harness.plan.on_hit(request, LATER)
    assert (load and load.node_id) == holder


@pytest.mark.parametrize(("free_gb", "holder"), [(16, None), (18, "w2")])
def test_a_small_replica_does_not_fragment_the_last_space_for_a_large_unplaced_model(free_gb: int, holder: str | None) -> None:
    harness = Harness(held("w1", "phi-2", memory_capacity_bytes=12 * GB), held("w2", memory_capacity_bytes=free_gb * GB))
    load = harness.on_wait(1.0, model="phi-2")
    assert (load and load.node_id) == holder


def test_a_small_replica_does_not_fragment_one_of_two_spaces_if_a_third_model_may_take_the_other() -> None:
    catalogue = (*MODELS, CatalogueModel("third", "simulated", 5 * GB))
    empty = (held(name, memory_capacity_bytes=16 * GB, catalogue=catalogue) for name in "ab")
    assert Harness(held("w1", "phi-2", memory_capacity_bytes=12 * GB), *empty).on_wait(1.0, model="phi-2") is None


def test_the_second_of_two_simultaneous_replicas_does_not_fragment_the_last_space() -> None:
    harness = Harness(held("w1", "phi-2", memory_capacity_bytes=12 * GB), *(held(name, memory_capacity_bytes=16 * GB) for name in "ab"))
    assert harness.on_wait(1.0, model="phi-2") is not None
    assert harness.on_wait(1.0, model="phi-2") is None


@pytest.mark.parametrize(("waiting", "evicts"), [(4, True), (0, False)])
def test_a_sudden_burst_replaces_a_spare_replica_before_its_rate_shows_it(waiting: int, evicts: bool) -> None:  # noqa: FBT001
    full = {"memory_used_bytes": 10 * GB}
    harness = Harness(held("w1", "llama-7b", **full), held("w2", "phi-2", **full), held("w3", "phi-2", **full))
    for _ in range(waiting):
        harness.case.placer.demand.add_queued("llama-7b")
    assert (harness.on_wait(LOAD_S) is not None) == evicts


@pytest.mark.parametrize(
    ("queue_depth", "busy_slots", "busy_there", "holder"),
    [
        pytest.param(16, 2, 1, "w2", id="its queue is four loads' work"),
        pytest.param(8, 2, 1, None, id="a short queue drains"),
        pytest.param(16, 1, 1, None, id="queued despite a free slot"),
        pytest.param(16, 2, 2, None, id="the other has no slot either"),
    ],
)
def test_a_model_queued_on_its_worker_replaces_a_spare_replica(
    queue_depth: int, busy_slots: int, busy_there: int, holder: str | None
) -> None:
    full = {"memory_used_bytes": 10 * GB}
    crowded = held("w1", "llama-7b", queue_depth=queue_depth, busy_slots=busy_slots, **full)
    harness = Harness(crowded, held("w2", "phi-2", busy_slots=busy_there, **full), held("w3", "phi-2", busy_slots=2, **full))
    load = harness.on_wait(LOAD_S)
    assert (load and load.node_id) == holder
