"""The expected-wait policy: the lowest expected TTFT, including the delay caused to other requests."""

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from placement_cases import GB, Case, idle_workers, timings, worker

from roost.cluster.decision import Action, PlacementRequest
from roost.cluster.replica import Replica
from roost.cluster.work import ServerSpeeds, TypicalRequest
from roost.cluster.worker_state import ModelFailure, ModelPhase, ModelStatus, ModelTiming, ReportDelta, WorkerState
from roost.scheduler.cost.demand import swap_delay_s
from roost.scheduler.policies.choice import Deferral, QueueState
from roost.scheduler.policies.expected_wait.policy import ExpectedWait
from roost.scheduler.policies.expected_wait.replicas import ReadyWorkerKeys
from roost.scheduler.state.candidate import Candidate
from roost.scheduler.tuning.values import DEFAULT_TUNING

SERVE, COLD_START = Action.SERVE, Action.COLD_START
MEASURED = timings(llama_7b=(0.1, 2.0), phi_2=(0.1, 1.0))


def timed(service_s: float) -> dict[str, ModelTiming]:
    speeds, typical = ServerSpeeds(step_s=service_s / 10), TypicalRequest(20, answer_tokens=10)
    return {"llama-7b": ModelTiming(service_s, 2.0, speeds=speeds, typical=typical)}


def states_of(*cases: tuple[str, str, dict[str, object]]) -> list[WorkerState]:
    return [worker(name, *ready.split(), **({"timings": MEASURED} | fields)) for name, ready, fields in cases]


@pytest.mark.parametrize(
    ("workers", "chosen", "action"),
    [
        pytest.param([("a", "llama-7b", {}), ("b", "", {})], "a", SERVE, id="a holder wins"),
        pytest.param(
            [("a", "llama-7b", {}), ("b", "", {"timings": timings(llama_7b=(0.1, 1e-6))})],
            "a",
            SERVE,
            id="an idle holder wins though a load costs nothing",
        ),
        pytest.param(
            [("a", "llama-7b", {"queue_depth": 10, "busy_slots": 1}), ("b", "", {})], "a", SERVE, id="a second is less than a load"
        ),
        pytest.param(
            [("a", "llama-7b", {"queue_depth": 30, "busy_slots": 1}), ("b", "", {})], "b", COLD_START, id="three seconds are more"
        ),
        pytest.param(
            [("a", "llama-7b", {"timings": timed(0.2)}), ("b", "llama-7b", {"timings": timed(0.1)})],
            "b",
            SERVE,
            id="of idle ones the faster",
        ),
        pytest.param(
            [
                ("a", "llama-7b", {"queue_depth": 4, "busy_slots": 1, "timings": timed(0.1)}),
                ("b", "llama-7b", {"queue_depth": 3, "busy_slots": 1, "timings": timed(0.4)}),
            ],
            "a",
            SERVE,
            id="a shorter queue of a slower worker takes longer",
        ),
        pytest.param(
            [("a", "", {}), ("b", "", {"timings": timings(llama_7b=(0.1, 0.5))})], "b", COLD_START, id="the one that loads it faster"
        ),
        pytest.param(
            [("a", "", {"loading": {"llama-7b": 1.0}, "queue_depth": 5}), ("b", "", {})], "a", COLD_START, id="a load under way is joined"
        ),
        pytest.param(
            [("a", "", {"loading": {"llama-7b": 1.0}, "queue_depth": 35}), ("b", "", {})],
            "b",
            COLD_START,
            id="until its queue outlasts another load",
        ),
    ],
)
def test_the_least_expected_wait_wins(workers: list[tuple[str, str, dict[str, object]]], chosen: str, action: Action) -> None:
    decision = Case("expected-wait", states_of(*workers)).decide()
    assert (decision.worker_id, decision.action) == (chosen, action)


def full(node_id: str, *ready: str) -> WorkerState:
    """A worker whose memory is full of these models."""
    size = 13 * GB // len(ready)
    models = {name: ModelStatus(name, ModelPhase.READY, size) for name in ready}
    fields = {"models": models, "timings": MEASURED, "memory_capacity_bytes": 13 * GB, "memory_used_bytes": 13 * GB, "slots": 8}
    return worker(node_id, **fields)


def test_a_model_is_loaded_where_its_victims_have_the_least_demand() -> None:
    case = Case("expected-wait", [full("busy", "phi-2"), full("quiet", "other")])
    for number in range(20):
        case.decide("phi-2", now=0.1 * number)
    decision = case.decide(now=2.0)
    assert (decision.worker_id, decision.action) == ("quiet", COLD_START)


def test_cost_components_are_reported_separately() -> None:
    case = Case("expected-wait", [full("w", "phi-2")])
    for number in range(10):
        case.decide("phi-2", now=0.1 * number)
    placer = case.placer
    placer.record_arrival(PlacementRequest("r", "llama-7b"), 2.0)
    case.record_overlap("phi-2", 2.0)
    candidate = placer.fleet.get("w")
    assert candidate is not None
    cost, _ = placer._costs.of(candidate, PlacementRequest("r", "llama-7b"))
    rate = placer.estimates.demand.rate("phi-2", 2.0)
    assert cost.load_s == 2.0
    assert cost.eviction_s == pytest.approx(swap_delay_s(rate, load_s=1.0, service_s=0.1, slots=8))
    assert cost.first_token_s == pytest.approx(0.005)
    assert cost.total_s == pytest.approx(cost.own_s + cost.eviction_s + cost.crowding_s)


@pytest.mark.parametrize(
    ("queued_model", "failing", "set_back"),
    [
        pytest.param("phi-2", {}, 10, id="the worker could serve them"),
        pytest.param("llama-7b", {}, 0, id="the load is for them"),
        pytest.param("elsewhere", {}, 0, id="it cannot load their model"),
        pytest.param("phi-2", {"phi-2": ModelFailure(lost_calls=3)}, 0, id="their model fails there"),
    ],
)
def test_slots_idle_during_a_load_delay_other_queues(queued_model: str, failing: dict[str, ModelFailure], set_back: int) -> None:
    placer = Case("expected-wait", [replace(full("w", "phi-2"), failing=failing), full("another", "other")]).placer
    placer.demand.set_remote_rates("another sidecar", (("phi-2", 40.0),))  # four of its eight slots
    fleet, costs, _ = placer.plan_context
    there, request = fleet.get("w"), PlacementRequest("r", "llama-7b")
    assert there is not None
    alone_s = costs.of(there, request)[0].eviction_s
    placer.demand.add_queued(queued_model, 10)
    each_s = 2.0 * 4 / 16  # a quarter of all slots for the two seconds of the load
    assert costs.of(there, request)[0].eviction_s - alone_s == pytest.approx(DEFAULT_TUNING.backlog_cost_weight * set_back * each_s)


@pytest.mark.parametrize(("queue_depth", "is_missed"), [(0, False), (50, True)])
def test_a_replica_is_not_spare_on_a_worker_with_a_queue_whose_models_gossip_omits(*, queue_depth: int, is_missed: bool) -> None:
    there = replace(full("w", "phi-2"), queue_depth=queue_depth, busy_slots=8 if queue_depth else 0)
    placer = Case("expected-wait", [there, full("v", "phi-2"), full("holder", "llama-7b")]).placer
    placer.demand.set_remote_rates("another sidecar", (("phi-2", 40.0),))  # one worker could do that
    fleet, costs, _ = placer.plan_context
    candidate = fleet.get("w")
    assert candidate is not None
    assert (costs.eviction.forecast_for(candidate, "llama-7b").eviction_s > 0) is is_missed


def test_without_measured_service_times_a_model_loads_into_free_memory_whatever_the_other_demand() -> None:
    capacity = {"memory_capacity_bytes": 30 * GB, "slots": 2}
    crowded = worker("crowded", loading={"phi-2": 3.0}, memory_used_bytes=5 * GB, **capacity)
    other = worker("full", loading={"other": 3.0}, memory_used_bytes=29 * GB, **capacity)
    case = Case("expected-wait", [crowded, other])
    for number in range(50):
        case.placer.record_arrival(PlacementRequest(f"r{number}", "phi-2"), 0.002 * number)
    for _ in range(10):
        case.placer.record_arrival(PlacementRequest("r", "llama-7b"), 0.1)
    assert case.decide(now=0.1).worker_id == "crowded"


def test_a_burst_for_an_absent_model_is_one_load() -> None:
    states = [worker(f"worker-{number}", timings=timings(llama_7b=(0.001, 2.0)), slots=2) for number in range(10)]
    assert len(Case("expected-wait", states).burst(1000)) == 1


def test_a_burst_creates_replicas_when_its_queue_would_outlast_a_load() -> None:
    states = [worker(f"worker-{number}", timings=timings(llama_7b=(0.1, 2.0)), slots=2) for number in range(10)]
    counts = Case("expected-wait", states).burst(200)
    assert len(counts) in range(3, 7), counts
    assert max(counts.values()) < 100, counts


def test_a_surplus_replica_is_evicted_first() -> None:
    """An unneeded second replica costs nothing to evict, even if its model has the highest demand."""
    states = [full("a", "phi-2"), full("b", "phi-2"), full("c", "other")]
    case = Case("expected-wait", states)
    for number in range(30):
        case.decide("phi-2" if number % 3 else "other", now=0.2 * number)
    assert case.decide(now=6.0).worker_id in {"a", "b"}


@pytest.mark.parametrize(("slots", "is_missed"), [(1, True), (32, False)])
def test_evicting_one_of_three_lightly_used_replicas_has_a_cost_if_they_have_few_slots(slots: int, *, is_missed: bool) -> None:
    placer = Case("expected-wait", [replace(full(name, "phi-2"), slots=slots) for name in "abc"]).placer
    placer.demand.set_remote_rates("another sidecar", (("phi-2", 10.0 * slots),))
    fleet, costs, _ = placer.plan_context
    there = fleet.get("a")
    assert there is not None
    assert (costs.eviction.prices.cost_s(there, "phi-2", costs.eviction.prices.usage(there, "phi-2")) > 0) == is_missed
    assert costs.eviction.named_victims(there, "llama-7b") == (() if is_missed else (Replica("phi-2"),))


@st.composite
def clusters(draw: st.DrawFn) -> list[WorkerState]:
    states = []
    service_s = draw(st.sampled_from([0.02, 0.3, 2.0]))  # a change of the cluster's mean re-sorts a worker only with its next report
    for number in range(draw(st.integers(1, 12))):
        ready = draw(st.sets(st.sampled_from(["llama-7b", "phi-2"])))
        slots = draw(st.integers(1, 4))
        busy = draw(st.integers(0, slots))
        load_s = draw(st.sampled_from([0.5, 5.0]))
        parallel = draw(st.sampled_from([0, 0, 1]))
        states.append(
            worker(
                f"w{number}",
                models={name: ModelStatus(name, ModelPhase.READY, 5 * GB, in_flight=min(1, busy), max_parallel=parallel) for name in ready},
                slots=slots,
                busy_slots=busy,
                queue_depth=draw(st.integers(0, 9)),
                timings={name: ModelTiming(service_s, load_s) for name in ("llama-7b", "phi-2")},
            )
        )
    return states


@settings(max_examples=150)
@given(clusters(), st.integers(1, 40), st.randoms(use_true_random=False))
def test_the_choice_among_ready_workers_matches_a_full_scan(states: list[WorkerState], decisions: int, rng: random.Random) -> None:
    case = Case("expected-wait", states)
    policy, costs = case.placer._policy, case.placer._costs
    assert isinstance(policy, ExpectedWait)
    for _ in range(decisions):
        model = rng.choice(["llama-7b", "phi-2"])
        request = PlacementRequest("r", model)
        holders = case.placer.fleet.ready_on(model)
        if holders:
            found = policy._replicas.cheapest(request, None, {})
            assert found is not None
            cheapest = min(costs.of(each, request)[0].own_s for each in holders.values())
            assert found[1].own_s == pytest.approx(cheapest, abs=1e-4)  # the load decides between equals, at a microsecond a request
        case.decide(model)


@settings(max_examples=100)
@given(clusters(), st.integers(1, 30), st.integers(0, 9))
def test_in_a_small_cluster_the_choice_is_what_a_scan_over_all_workers_would_find(
    states: list[WorkerState], decisions: int, priority: int
) -> None:
    """Exact at priority 0 when the ranking covers every worker. At higher priorities a worker with the model may be missed."""
    case = Case("expected-wait", states)
    policy, costs, fleet = case.placer._policy, case.placer._costs, case.placer.fleet
    assert isinstance(policy, ExpectedWait)
    for _ in range(decisions):
        request = PlacementRequest("r", "llama-7b", priority)
        found = policy._with_loads(request, None, {}, QueueState(), policy._replicas.cheapest(request, None, {}))
        assert found is not None
        all_workers = [each for each in map(fleet.get, case.view.entries) if each is not None]
        with_it = [each for each in all_workers if _has(each)]
        if with_it and priority == 0:
            best = min(costs.of(each, request)[0].own_s for each in with_it)
            assert found[1].own_s <= best + max(0.0, costs.of(found[0], request)[0].load_s) + 1e-4
        case.decide(priority=priority)


def test_a_report_reevaluates_only_models_whose_requests_may_start_earlier() -> None:
    names = [f"model-{number}" for number in range(50)]
    holder = worker("w", *names, slots=4)
    case = Case("expected-wait", [holder])
    keys, candidate = ReadyWorkerKeys(case.placer.plan_context.costs.estimates), case.placer.fleet.get("w")
    assert candidate is not None

    def report(sequence: int, *measured: str) -> set[str]:
        timings = {name: ModelTiming(1.0, 1.0) for name in measured}
        changes = ReportDelta(sequence - 1, measured, measured, holder.models, timings, 0)
        state = replace(holder, sequence=sequence, timings=timings, changes=changes, catalogue=None)
        case.view.apply(state, float(sequence), is_streamed=True)
        return set(keys.lowered(candidate))

    assert report(2) == set()
    assert report(3, "model-7") == {"model-7"}


def _has(candidate: Candidate) -> bool:
    return "llama-7b" in candidate.state.models or "llama-7b" in candidate.reserved.by_model


def test_a_higher_priority_sees_a_shorter_queue() -> None:
    states = [
        worker("a", "llama-7b", queue_depth=9, busy_slots=1, queue_by_priority=(9, *[0] * 9), timings=MEASURED),
        worker("b", "llama-7b", queue_depth=5, busy_slots=1, queue_by_priority=(0, *[0] * 8, 5), timings=MEASURED),
    ]
    case = Case("expected-wait", states)
    assert case.decide(priority=9).worker_id == "a"
    assert case.decide(priority=0).worker_id == "b"


def test_a_model_is_loaded_where_its_requests_have_the_least_contention() -> None:
    """Both workers have free memory and are currently idle, but one has a model that keeps it busy."""
    states = [worker(name, model, timings=MEASURED, slots=8) for name, model in (("a", "phi-2"), ("b", "other"))]
    for seed in range(5):
        case = Case("expected-wait", states, seed)
        for number in range(5):
            case.decide("phi-2", now=0.01 * number)
        assert case.decide(now=0.1).worker_id == "b"


def test_a_model_is_not_loaded_where_other_requests_wait_for_the_slots() -> None:
    """One worker has free memory, but requests are queued for its slots. The other must evict a model in demand."""
    states = [worker("crowded", "phi-2", slots=1, busy_slots=1, timings=timings(phi_2=(1.0, 1.0))), full("w", "other")]
    case = Case("expected-wait", states)
    case.placer.demand.record_arrival("other", 0.0)
    assert case.placer.preview(PlacementRequest("r", "llama-7b"), 0.1).worker_id == "crowded"
    case.placer.demand.add_queued("phi-2", 60)
    assert case.decide(now=0.1).worker_id == "w"


@pytest.mark.parametrize(("others", "replicate_to"), [(0, ""), (20, "idle")])
def test_a_replica_is_created_when_other_models_queues_keep_its_worker_busy(others: int, replicate_to: str) -> None:
    measured = timings(llama_7b=(0.2, 2.0), phi_2=(0.2, 2.0))
    states = [worker("holder", "llama-7b", "phi-2", slots=1, busy_slots=1, timings=measured), worker("idle", timings=measured)]
    case = Case("expected-wait", states)
    if others:
        case.placer.demand.add_queued("phi-2", others)
    deferral = case.placer.decide_or_defer(PlacementRequest("r", "llama-7b"), QueueState(backlog=1, can_send_commands=True), 0.0)
    assert isinstance(deferral, Deferral)
    assert deferral.replicate_to == replicate_to


def test_a_model_is_not_loaded_where_a_replica_is_loading_for_queued_requests() -> None:
    measured = {"timings": timings(phi_2=(3.0, 1.0), llama_7b=(3.0, 1.0)), "slots": 1}
    states = [worker("copies", loading={"phi-2": 0.9}, **measured), worker("idle", **measured)]
    for seed in range(5):
        case = Case("expected-wait", states, seed)
        case.placer.demand.add_queued("phi-2")
        assert case.decide("llama-7b").worker_id == "idle"


@pytest.mark.parametrize(("others", "is_bound"), [(["llama-7b"], True), ([], False)], ids=["loaded everywhere", "another might load it"])
def test_where_every_worker_has_the_model_none_runs_out_of_requests_between_two_reports(others: list[str], *, is_bound: bool) -> None:
    measured = {"timings": timings(llama_7b=(0.2, 2.0)), "slots": 4, "busy_slots": 4}
    states = [worker("a", "llama-7b", queue_depth=2, **measured), worker("b", *others, queue_depth=9, **measured)]
    found = Case("expected-wait", states).placer.decide_or_defer(PlacementRequest("r", "llama-7b"), QueueState(can_send_commands=True), 0.0)
    assert isinstance(found, Deferral) is not is_bound


def test_idle_workers_share_the_first_loads() -> None:
    case = Case("expected-wait", idle_workers(4))
    assert len({case.decide("llama-7b").worker_id, case.decide("phi-2").worker_id}) == 2


@pytest.mark.parametrize(("elsewhere", "spare"), [(("phi-2",), ("phi-2",)), ((), ())])
def test_a_load_into_full_memory_is_given_the_list_of_spare_replicas(elsewhere: tuple[str, ...], spare: tuple[str, ...]) -> None:
    crowded = worker("a", "gpt-neo", "phi-2", memory_capacity_bytes=20 * GB, memory_used_bytes=10 * GB)
    assert Case("expected-wait", [crowded, worker("b", *elsewhere)]).decide(excluded=["b"]).spare_copies == tuple(map(Replica, spare))


@pytest.mark.parametrize(
    ("for_victim", "requested", "waits"),
    [(20, 1, False), (150, 30, True), (150, 240, False)],
    ids=["a cheap eviction", "a busier victim", "a batch that the load itself gathers"],
)
def test_a_load_is_deferred_only_while_that_saves_time(for_victim: int, requested: int, *, waits: bool) -> None:
    case = Case("expected-wait", [worker("a", "phi-2", timings=MEASURED, memory_capacity_bytes=14 * GB, memory_used_bytes=5 * GB)])
    for model, now in (("phi-2", 0.0), *[("phi-2", 100.0)] * for_victim, *[("llama-7b", 100.0)] * requested):
        case.placer.record_arrival(PlacementRequest("r", model), now)
    case.record_overlap("phi-2", 100.0)
    assert isinstance(case.placer.choose(PlacementRequest("r", "llama-7b"), QueueState()), Deferral) == waits


@pytest.mark.parametrize(("elsewhere_per_s", "waits"), [(0.0, True), (10.0, False)])
def test_requests_at_other_schedulers_count_as_waiting_for_the_load(elsewhere_per_s: float, *, waits: bool) -> None:
    case = Case("expected-wait", [worker("a", "phi-2", timings=MEASURED, memory_capacity_bytes=14 * GB, memory_used_bytes=5 * GB)])
    for now in (0.0, *[100.0] * 150):
        case.placer.record_arrival(PlacementRequest("r", "phi-2"), now)
    case.record_overlap("phi-2", 100.0)
    case.placer.demand.set_remote_rates("another sidecar", (("llama-7b", elsewhere_per_s),))
    assert isinstance(case.placer.choose(PlacementRequest("r", "llama-7b"), QueueState(waited_s=1.0)), Deferral) == waits


@pytest.mark.parametrize(("capacity_gb", "busy"), [(13, 0.0), (26, 0.5)])
def test_contention_counts_the_models_that_stay_and_not_the_evicted_one(capacity_gb: int, busy: float) -> None:
    models = {name: ModelStatus(name, ModelPhase.READY, 13 * GB) for name in ("llama-7b", "phi-2")}
    memory = {"timings": MEASURED, "memory_used_bytes": 13 * GB, "memory_capacity_bytes": capacity_gb * GB}
    case = Case("expected-wait", [worker(name, models={name: status}, **memory) for name, status in models.items()])
    case.placer.demand.set_remote_rates("another sidecar", (("llama-7b", 5.0), ("phi-2", 5.0)))
    context = case.placer.plan_context
    other = context.fleet.get("phi-2")
    assert other is not None
    cost, _ = context.costs.of(other, PlacementRequest("r", "llama-7b"))
    assert cost.crowding_s == pytest.approx(5.0 * 2.0 * 0.1 * busy / (1.0 - busy)), "the requests that arrive during a 2 s load"


@pytest.mark.parametrize("other", [{}, {"loading": {"llama-7b": 1.0}}], ids=["could load it", "is loading it"])
def test_a_long_waiting_queue_gets_the_next_slot_of_a_worker_that_has_its_model(other: dict[str, object]) -> None:
    """Otherwise it waits for one replica after another, while the worker's other models take all its slots."""
    measured = {"timings": timings(llama_7b=(0.05, 2.0)), "slots": 1}
    case = Case("expected-wait", states_of(("a", "llama-7b", {"busy_slots": 1, **measured}), ("b", "", measured | other)))
    decision = case.placer.decide_or_defer(PlacementRequest("r", "llama-7b"), QueueState(waited_s=9.0, can_send_commands=True), 0.0)
    assert not isinstance(decision, Deferral)
    assert (decision.worker_id, decision.action) == ("a", SERVE)


@pytest.mark.parametrize("model", ["llama-7b", "phi-2"])
def test_a_queue_of_short_requests_may_use_as_much_of_a_worker_as_a_queue_of_long_ones(model: str) -> None:
    state = worker("a", "llama-7b", "phi-2", slots=8, busy_slots=8, timings=timings(llama_7b=(1.6, 3.0), phi_2=(0.05, 3.0)))
    case = Case("expected-wait", [replace(state, models={**state.models, "llama-7b": replace(state.models["llama-7b"], in_flight=8)})])
    case.placer.demand.add_queued(model, 20)
    found = case.placer.decide_or_defer(PlacementRequest("r", model), QueueState(waited_s=1.0, is_one_tenant=True), 0.0)
    assert not isinstance(found, Deferral)


@pytest.mark.parametrize(("running", "queued", "memory_s"), [(1, 0, 0.1), (8, 0, 0.31), (8, 16, 0.51)])
def test_memory_in_use_is_free_when_the_last_request_that_holds_it_has_ended(running: int, queued: int, memory_s: float) -> None:
    state = full("w", "phi-2")
    held = replace(state.models["phi-2"], in_flight=running, queued=queued)
    fleet, costs, _ = Case(
        "expected-wait", [replace(state, models={"phi-2": held}, busy_slots=running, queue_depth=queued)]
    ).placer.plan_context
    there = fleet.get("w")
    assert there is not None
    assert costs.of(there, PlacementRequest("r", "llama-7b"))[0].memory_s == pytest.approx(memory_s, abs=0.005)


@pytest.mark.parametrize(("others_busy", "is_bound"), [(0, False), (1, True)])
def test_a_lone_request_is_bound_to_a_busy_slot_only_if_slots_are_scarce(others_busy: int, *, is_bound: bool) -> None:
    measured = {"timings": timings(llama_7b=(0.2, 2.0)), "slots": 1}
    case = Case(
        "expected-wait", states_of(("a", "llama-7b", {"busy_slots": 1, **measured}), ("b", "", {"busy_slots": others_busy, **measured}))
    )
    case.placer.demand.add_queued("llama-7b")
    found = case.placer.decide_or_defer(PlacementRequest("r", "llama-7b"), QueueState(is_one_tenant=True), 0.0)
    assert isinstance(found, Deferral) is not is_bound
