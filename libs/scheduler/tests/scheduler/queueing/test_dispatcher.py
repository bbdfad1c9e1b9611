"""Late binding: which requests queue, when they are bound, and that none is lost."""

import math
from collections import Counter
from collections.abc import Mapping
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from placement_cases import GB, Case, timings, worker

from roost.cluster.decision import Action, Decision, PlacementRequest
from roost.cluster.errors import DeadlineImpossible, NoCapacity, RoostError
from roost.cluster.worker_state import CacheResult, DecisionOutcome, ModelPhase, ModelStatus, WorkerState
from roost.scheduler.cost.eviction import LOAD_START_TIMEOUT_S
from roost.scheduler.queueing.dispatcher import RETRY_S, Dispatcher
from roost.scheduler.queueing.model_queue import Ticket
from roost.scheduler.tuning.values import DEFAULT_TUNING

MEASURED = timings(llama_7b=(0.1, 2.0), phi_2=(0.1, 1.0))


def holding(node_id: str, model: str, *, sequence: int = 1, **fields: object) -> WorkerState:
    """A worker whose memory is full of one model."""
    models = {model: ModelStatus(model, ModelPhase.READY, 13 * GB)}
    memory = {"memory_capacity_bytes": 13 * GB, "memory_used_bytes": 13 * GB}
    return worker(node_id, **{"models": models, "timings": MEASURED, "sequence": sequence} | memory | fields)


class Harness:
    """A dispatcher over a small cluster. `decided` lists the bound requests in order."""

    def __init__(self, *workers: WorkerState, capacity: int = 1000) -> None:
        self.case = Case("expected-wait", workers)
        self.dispatcher = Dispatcher(self.case.placer, capacity=capacity)
        self.decided: list[tuple[str, Decision | RoostError]] = []
        self.tickets: dict[str, Ticket] = {}

    def submit(self, request_id: str, model: str = "llama-7b", *, now: float = 0.0, priority: int = 0, deadline_s: float = 0.0) -> bool:
        """Submit a request. Return True if it was bound immediately."""
        request = PlacementRequest(request_id, model, priority, deadline_s=deadline_s, may_queue=True)
        decision = self.dispatcher.place(request, now)
        if decision is None:
            self.tickets[request_id] = self.dispatcher.enqueue(request, now)
        else:
            self.decided.append((request_id, decision))
        return decision is not None

    def bind(self, now: float, changed: str = "") -> list[str]:
        bound = self.dispatcher.bind(now, changed)
        self.decided += [(each.ticket.request.request_id, each.result) for each in bound]
        return [each.ticket.request.request_id for each in bound]

    def report(self, state: WorkerState, now: float) -> list[str]:
        """Apply a report that includes every request sent to the worker, then bind queued requests."""
        self.case.view.apply(state, now, is_streamed=True)
        self.case.placer.settle(state.node_id, state.outcomes, now)
        return self.bind(now, state.node_id)

    def outcomes(self, node_id: str, result: CacheResult = CacheResult.HIT) -> tuple[DecisionOutcome, ...]:
        sent = [decision for _, decision in self.decided if isinstance(decision, Decision) and decision.worker_id == node_id]
        return tuple(DecisionOutcome(decision.decision_id, result) for decision in sent)

    def workers(self) -> Mapping[str, int]:
        return Counter(decision.worker_id for _, decision in self.decided if isinstance(decision, Decision))


def test_no_request_queues_while_there_is_capacity() -> None:
    harness = Harness(worker("w", "llama-7b", timings=MEASURED, slots=4))
    assert all(harness.submit(f"r{number}") for number in range(4))


def test_requests_that_no_worker_can_start_soon_queue_and_are_bound_when_slots_free() -> None:
    harness = Harness(holding("w", "llama-7b", slots=2))
    bound = [harness.submit(f"r{number}") for number in range(12)]
    assert sum(bound) == 5, "two run, two would start within 0.1 s, and one more if two responses are short"
    idle = holding("w", "llama-7b", slots=2, sequence=2, outcomes=harness.outcomes("w"))
    assert harness.report(idle, 0.3) == ["r5", "r6", "r7", "r8", "r9"]
    assert harness.dispatcher.count == 2


@pytest.mark.parametrize(("waiting", "are_bound"), [(2, 1), (50, 3)], ids=["a better worker may want them", "there are enough for all"])
def test_with_a_long_queue_a_worker_gets_more_than_its_mean_need_until_its_next_report(waiting: int, are_bound: int) -> None:
    short: dict[str, Any] = {"timings": timings(llama_7b=(0.05, 60.0)), "slots": 1, "busy_slots": 1}
    harness = Harness(holding("w", "llama-7b", queue_depth=9, **short), holding("other", "phi-2", **short))
    assert not any(harness.submit(f"r{number}") for number in range(waiting))
    assert len(harness.report(holding("w", "llama-7b", queue_depth=1, sequence=2, **short), 0.05)) == are_bound


def test_no_request_is_sent_to_a_model_whose_eviction_is_not_yet_reported() -> None:
    harness = Harness(holding("w", "phi-2", slots=4))
    assert harness.submit("loads")
    assert not harness.submit("comes too late", "phi-2", now=0.01), (
        "the worker would load it again, evicting a model that has served no request yet"
    )
    assert harness.bind(LOAD_START_TIMEOUT_S) == ["comes too late"], "the request that would start the load never arrived"


@pytest.mark.parametrize(("memory_gb", "is_bound"), [(18, False), (31, True)], ids=["full", "memory for all"])
def test_a_commanded_load_holds_requests_back_only_if_it_needs_an_eviction(memory_gb: int, *, is_bound: bool) -> None:
    harness = Harness(holding("w", "phi-2", slots=4, memory_capacity_bytes=memory_gb * GB))
    harness.case.placer.record_load_command("w", "llama-7b", 0.0)
    assert harness.submit("r", "phi-2", now=0.01) == is_bound


def test_a_held_request_is_bound_when_a_report_shows_that_its_model_stayed() -> None:
    full = {"memory_capacity_bytes": 18 * GB, "slots": 4, "timings": MEASURED}
    harness = Harness(worker("w", "phi-2", "other", memory_used_bytes=10 * GB, **full))
    harness.case.placer.record_load_command("w", "llama-7b", 0.0)
    assert not harness.submit("r", "phi-2", now=0.01)
    assert harness.report(worker("w", "phi-2", loading={"llama-7b": 2.0}, sequence=2, memory_used_bytes=18 * GB, **full), 0.015) == ["r"]


def test_a_request_with_a_higher_priority_is_bound_before_those_that_wait() -> None:
    harness = Harness(holding("w", "llama-7b", slots=2))
    for number in range(10):
        harness.submit(f"low-{number}")
    assert harness.submit("high", priority=9, now=0.01), "only requests of its priority are ahead"


@settings(max_examples=50)
@given(priorities=st.lists(st.integers(0, 9), min_size=1, max_size=30))
def test_queued_requests_are_bound_by_priority_and_then_by_arrival(priorities: list[int]) -> None:
    harness = Harness(holding("w", "llama-7b", slots=1))
    while harness.submit("fills"):
        pass
    waiting = [
        name for name, its in ((f"{its}:{number}", its) for number, its in enumerate(priorities)) if not harness.submit(name, priority=its)
    ]
    bound: list[str] = []
    for number in range(1, 100):
        bound += harness.report(holding("w", "llama-7b", slots=1, sequence=1 + number, outcomes=harness.outcomes("w")), 0.001 * number)
    assert [name for name in bound if name != "fills"] == sorted(waiting, key=lambda name: -int(name[0]))
    assert harness.dispatcher.count == 0


def test_the_lowest_priority_is_bound_within_the_aging_bound_though_the_highest_keeps_coming() -> None:
    aging_s = 0.5
    harness = Harness(holding("w", "llama-7b", slots=1))
    harness.dispatcher = Dispatcher(harness.case.placer, capacity=1000, aging_s=aging_s)
    while harness.submit("low"):
        pass
    now, number, bound = 0.0, 0, list[str]()
    while "low" not in bound:
        now, number = now + 0.1, number + 1  # one slot is freed every 0.1 s, and as many come with the highest priority
        harness.submit(f"high-{number}", priority=9, now=now)
        bound += harness.report(holding("w", "llama-7b", slots=1, sequence=1 + number, outcomes=harness.outcomes("w")), now)
    assert now <= 9 * aging_s + 0.3


def test_a_load_that_would_evict_a_model_in_demand_waits_until_it_pays_off() -> None:
    harness = Harness(holding("w", "phi-2", slots=8))
    for number in range(50):
        assert harness.submit(f"phi-{number}", "phi-2", now=0.02 * number)
        harness.report(holding("w", "phi-2", slots=8, sequence=2 + number, outcomes=harness.outcomes("w")), 0.02 * number)
    harness.case.record_overlap("phi-2", 1.0)
    assert not harness.submit("waits", now=1.0)
    assert harness.bind(1.1) == []
    for _ in range(50):  # the demand goes on
        harness.case.placer.demand.record_arrival("phi-2", 3.0)
    assert harness.bind(3.0) == []
    turn_s = harness.dispatcher.starvation_deadline_s("llama-7b", 3.0)
    cycle_s = 2 * (1.5 * 2.0 + 0.1 * (1 + math.log(8)))  # two loads, two stays, two drains
    assert 2 * cycle_s < turn_s <= DEFAULT_TUNING.starvation_max_cycles * cycle_s
    assert harness.bind(1.0 + turn_s) == ["waits"], "its starvation deadline has passed"


def test_a_queue_is_served_before_its_requests_time_out_however_long_loads_take() -> None:
    harness = Harness(holding("w", "phi-2", slots=8, timings=timings(llama_7b=(0.1, 40.0), phi_2=(0.1, 40.0))))
    harness.dispatcher = Dispatcher(harness.case.placer, longest_wait_s=30.0)
    harness.case.placer.demand.set_remote_rates("another sidecar", (("phi-2", 1.0),))
    harness.case.record_overlap("phi-2", 0.0)
    assert not harness.submit("waits")
    assert harness.bind(20.0) == []
    assert harness.bind(29.0) == ["waits"]


@pytest.mark.parametrize(
    ("still_wait", "goes_to"),
    [
        pytest.param(0, "b", id="no queue for the other model"),
        pytest.param(1, None, id="one waits for it"),
        pytest.param(30, None, id="many wait for it"),
    ],
)
def test_a_queue_gets_no_replica_that_evicts_the_only_replica_of_a_model_with_a_queue(still_wait: int, goes_to: str | None) -> None:
    harness = Harness(holding("a", "llama-7b", slots=1), holding("b", "phi-2", slots=1))
    for number in range(60):
        harness.submit(f"llama-{number}")
        harness.submit(f"phi-{number}", "phi-2")
    for ticket in [each for each in harness.dispatcher.tickets() if each.request.model == "phi-2"][still_wait:]:
        harness.dispatcher.remove(ticket)
    harness.decided.clear()
    harness.submit("one more", now=200.0)  # neither was requested lately
    assert harness.workers() == ({} if goes_to is None else {goes_to: 1})


def test_a_longer_queue_is_deferred_for_less_time() -> None:
    times = {}
    for burst in (1, 10):
        harness = Harness(holding("w", "phi-2", slots=8))
        harness.submit("phi", "phi-2")
        harness.report(holding("w", "phi-2", slots=8, sequence=2, outcomes=harness.outcomes("w")), 0.5)
        for _ in range(100):  # the loaded model is in demand
            harness.case.placer.demand.record_arrival("phi-2", 1.0)
        harness.case.record_overlap("phi-2", 1.0)
        for number in range(burst):
            assert not harness.submit(f"r{number}", now=1.0)
        now = 1.0
        while not harness.bind(now):
            now = max(now + 0.001, harness.dispatcher.next_timer())
            harness.case.placer.demand.record_arrival("phi-2", now)
        times[burst] = now - 1.0
    assert times[10] < times[1] / 3


def test_a_starved_queue_waits_for_a_slot_without_constant_retries() -> None:
    harness = Harness(worker("w", "llama-7b", timings=MEASURED, slots=1, busy_slots=1, queue_depth=9))
    assert not harness.submit("waits")
    now = 2 * harness.dispatcher.starvation_deadline_s("llama-7b", 0.0)
    assert harness.bind(now) == []
    assert harness.dispatcher.next_timer() == pytest.approx(now + RETRY_S)


def test_a_model_without_demand_is_evicted_immediately() -> None:
    assert Harness(holding("w", "phi-2")).submit("r")


def test_requests_for_an_absent_model_share_one_load() -> None:
    harness = Harness(*(worker(f"w{number}", timings=MEASURED, slots=2) for number in range(8)))
    for number in range(15):
        harness.submit(f"r{number}")
    assert set(harness.workers()) == {harness.decided[0][1].worker_id}  # type: ignore[union-attr]
    [loading] = harness.workers()
    assert harness.dispatcher.count == 0, "the queue of a load under way is bound to it, however few slots there are"
    harness.report(
        worker(loading, "llama-7b", timings=MEASURED, slots=2, sequence=2, outcomes=harness.outcomes(loading, CacheResult.JOIN)), 2.0
    )
    statistics = harness.case.placer.statistics
    assert statistics.hits == 0, "a request that waits for a load is not a hit"
    assert statistics.joins == len(harness.decided) == 15


def test_many_absent_models_load_into_free_memory_without_rejections() -> None:
    workers = [worker(f"w{number}", timings=MEASURED, slots=2, memory_capacity_bytes=26 * GB) for number in range(4)]
    harness = Harness(*workers)
    for number in range(30):
        harness.submit(f"r{number}", ("llama-7b", "phi-2")[number % 2])
    loads = {(decision.worker_id, request_id) for request_id, decision in harness.decided if isinstance(decision, Decision)}
    assert len(loads) + harness.dispatcher.count == 30
    cold = [decision for _, decision in harness.decided if isinstance(decision, Decision) and decision.action is Action.COLD_START]
    assert len({decision.worker_id for decision in cold}) <= 2


def test_a_full_dispatcher_rejects_requests() -> None:
    harness = Harness(holding("w", "llama-7b", slots=1), capacity=3)
    while harness.dispatcher.count < 3:
        harness.submit("r")
    with pytest.raises(NoCapacity):
        harness.submit("r")
    assert harness.dispatcher.count == 3


def test_the_queue_limit_grows_with_the_slot_count() -> None:
    harness = Harness(holding("w", "llama-7b", slots=2), capacity=3)
    harness.dispatcher = Dispatcher(harness.case.placer, capacity=3, per_slot=5)
    while harness.dispatcher.count < 10:
        harness.submit("r")
    with pytest.raises(NoCapacity):
        harness.submit("r")


def test_a_full_dispatchers_retry_delay_is_the_end_of_a_running_load() -> None:
    loading = worker("v", timings=MEASURED, loading={"phi-2": 3.0}, memory_capacity_bytes=13 * GB, memory_used_bytes=5 * GB)
    harness = Harness(loading)
    harness.dispatcher = Dispatcher(harness.case.placer, capacity=1)
    excluded = PlacementRequest("r", "phi-2", may_queue=True, excluded=frozenset({"v"}))
    harness.dispatcher.enqueue(excluded, 0.0)
    with pytest.raises(NoCapacity) as rejected:
        harness.dispatcher.enqueue(excluded, 0.0)
    assert rejected.value.retry_after_s == 3.0


def test_a_deadline_that_cannot_be_met_is_rejected_at_once_with_the_estimate() -> None:
    harness = Harness(holding("w", "llama-7b", queue_depth=50, busy_slots=1))
    with pytest.raises(DeadlineImpossible) as rejected:
        harness.submit("r", deadline_s=0.5)
    assert rejected.value.estimate_s > 2.0


def test_a_request_that_has_no_time_to_wait_does_not_wait() -> None:
    harness = Harness(holding("w", "llama-7b", slots=1))
    while harness.submit("more"):
        pass
    assert harness.submit("soon", deadline_s=0.25)


def test_a_cancelled_request_is_forgotten() -> None:
    harness = Harness(holding("w", "llama-7b", slots=1))
    while harness.submit("r"):
        pass
    ticket = harness.tickets["r"]
    assert harness.dispatcher.remove(ticket)
    assert not harness.dispatcher.remove(ticket)
    assert harness.bind(100.0) == []
    assert harness.dispatcher.count == 0


steps = st.lists(
    st.one_of(
        st.tuples(st.just("ask"), st.sampled_from(["llama-7b", "phi-2"]), st.integers(0, 9)),
        st.tuples(st.just("report"), st.sampled_from(["a", "b"]), st.sampled_from(["llama-7b", "phi-2"])),
        st.tuples(st.just("leave"), st.integers(0, 50), st.just(0)),
    ),
    max_size=60,
)


@settings(max_examples=150)
@given(steps)
def test_no_request_is_lost_bound_twice_or_starved(program: list[tuple[str, object, object]]) -> None:
    harness = Harness(holding("a", "llama-7b", slots=1), holding("b", "phi-2", slots=1), capacity=20)
    now, sequence, submitted, gone, rejected = 0.0, 1, 0, set[str](), 0
    for kind, first, second in program:
        now += 0.05
        if kind == "ask":
            submitted += 1
            try:
                harness.submit(f"r{submitted}", str(first), now=now, priority=int(str(second)))
            except NoCapacity:
                rejected += 1
        elif kind == "report":
            sequence += 1
            harness.report(holding(str(first), str(second), slots=1, sequence=sequence, outcomes=harness.outcomes(str(first))), now)
        else:
            name = f"r{first}"
            if name in harness.tickets and harness.dispatcher.remove(harness.tickets[name]):
                gone.add(name)
        harness.bind(now)
        oldest = min((each.since for each in harness.dispatcher.tickets()), default=now)
        assert now - oldest < 4.0 + 3.0
    names = [request_id for request_id, _ in harness.decided]
    assert len(names) == len(set(names))
    assert not gone & set(names)
    assert len(names) + len(gone) + harness.dispatcher.count + rejected == submitted
    assert harness.dispatcher.count <= 20


@pytest.mark.parametrize(("model", "depth", "is_sent"), [("phi-2", 130, True), ("llama-7b", 130, False), ("phi-2", 250, False)])
def test_a_worker_queue_that_one_model_keeps_long_still_takes_another_models_request(model, depth, is_sent):
    models = {
        "llama-7b": ModelStatus("llama-7b", ModelPhase.READY, 13 * GB, in_flight=4, queued=depth),
        "phi-2": ModelStatus("phi-2", ModelPhase.READY, 5 * GB),
    }
    case = Case("expected-wait", [worker("w", models=models, timings=MEASURED, slots=4, busy_slots=4, queue_depth=depth)])
    case.placer.is_view_shared = True
    assert (Dispatcher(case.placer).place(PlacementRequest("r", model, may_queue=True), 0.0) is not None) == is_sent
