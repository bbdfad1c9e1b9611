"""Tenants that share a scheduler: binding order, who is charged for a model swap, and no effect without tenants."""

import random
from collections import Counter
from collections.abc import Iterable

import pytest
from placement_cases import GB, MODELS, Case, timings, worker

from roost.cluster.decision import Decision, PlacementRequest, Tenant
from roost.cluster.errors import NoCapacity, NoWorkers, RoostError, TenantLimit
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CacheResult, DecisionOutcome, ModelPhase, ModelStatus, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.inputs import Reported
from roost.scheduler.queueing.dispatcher import Dispatcher
from roost.scheduler.queueing.fairness import Shares
from roost.scheduler.queueing.model_queue import Ticket

MEASURED = timings(llama_7b=(0.1, 2.0), phi_2=(0.1, 1.0))
RESEARCH, SHOP = Tenant("research", 3.0), Tenant("shop", 1.0)


class Harness:
    """A 1-slot worker that has both models, and the requests queued for it. Each report frees the slot."""

    def __init__(self, capacity: int = 1000) -> None:
        self.case = Case("expected-wait", [self._state(1, ())])
        self.dispatcher = Dispatcher(self.case.placer, capacity=capacity)
        self._sent: list[str] = []
        self._sequence = 1
        while self.submit(None):
            pass

    def submit(self, tenant: Tenant | None, model: str = "llama-7b", *, priority: int = 0, now: float = 0.0) -> bool:
        """Submit a request. Return True if it was bound immediately."""
        request = PlacementRequest("r", model, priority, may_queue=True, tenant=tenant)
        decision = self.dispatcher.place(request, now)
        if decision is None:
            self.dispatcher.enqueue(request, now)
        else:
            self._sent.append(decision.decision_id)
        return decision is not None

    def bound(self, slots: int, *, began_at: float = 0.1) -> list[PlacementRequest]:
        """Free this many slots one by one, and return the requests that are bound."""
        bound: list[PlacementRequest] = []
        for number in range(slots):
            self._sequence += 1
            now, outcomes = began_at + 0.1 * number, tuple(DecisionOutcome(each, CacheResult.HIT) for each in self._sent)
            self._sent.clear()
            self.case.view.apply(self._state(self._sequence, outcomes), now, is_streamed=True)
            self.case.placer.settle("w", outcomes, now)
            for ticket, result in self.dispatcher.bind(now, "w"):
                assert isinstance(result, Decision)
                self._sent.append(result.decision_id)
                bound.append(ticket.request)
        return bound

    @staticmethod
    def _state(sequence: int, outcomes: tuple[DecisionOutcome, ...]) -> WorkerState:
        models = {name: ModelStatus(name, ModelPhase.READY, 6 * GB) for name in ("llama-7b", "phi-2")}
        return worker("w", models=models, timings=MEASURED, slots=1, sequence=sequence, outcomes=outcomes)


def tenants_of(requests: Iterable[PlacementRequest]) -> Counter[str]:
    return Counter("" if request.tenant is None else request.tenant.name for request in requests)


@pytest.mark.parametrize("models", [("llama-7b", "llama-7b"), ("llama-7b", "phi-2")], ids=["one model", "a model each"])
def test_tenants_whose_requests_wait_are_served_by_their_weights(models: tuple[str, str]) -> None:
    harness = Harness()
    for _ in range(100):  # the one with less weight came first
        harness.submit(SHOP, models[1])
    for _ in range(100):
        harness.submit(RESEARCH, models[0])
    served = tenants_of(harness.bound(40))
    assert served["research"] == pytest.approx(3 * served["shop"], abs=3)
    assert served["shop"] > 5


def test_a_request_that_arrives_during_another_tenants_burst_is_next() -> None:
    harness = Harness()
    for _ in range(100):
        harness.submit(RESEARCH)
    harness.bound(5)
    harness.submit(SHOP, now=0.6)
    assert "shop" in tenants_of(harness.bound(2, began_at=0.7))


def test_a_snapshot_restores_when_each_queue_was_last_served() -> None:
    harness = Harness()
    for _ in range(5):
        harness.submit(SHOP)
    harness.bound(1, began_at=0.7)
    (line,) = lines = harness.dispatcher.snapshot()
    assert line.served_at >= 0.7
    harness.dispatcher.restore(lines, harness.dispatcher.last_ticket)
    assert harness.dispatcher.snapshot() == lines


def test_a_higher_priority_is_served_first_regardless_of_tenant_usage() -> None:
    harness = Harness()
    for _ in range(20):
        harness.submit(SHOP)
    for _ in range(20):
        harness.submit(RESEARCH, priority=3)
    first = harness.bound(5)
    assert set(tenants_of(first)) == {"research"}


def test_another_tenants_priority_starves_no_request() -> None:
    harness = Harness()
    for _ in range(2):
        harness.submit(SHOP)
    for _ in range(500):
        harness.submit(RESEARCH, priority=3)
    assert "shop" in tenants_of(harness.bound(10, began_at=41.0)), "a priority grows by one each 10 s"


def test_the_tenant_that_caused_a_load_is_charged_for_it() -> None:
    shares = Shares()
    shares.charge(RESEARCH, 0.1, now=0.0)
    shares.charge(SHOP, 0.1 + 5.0, now=0.0)  # a request and a load
    turns = 0
    while shares.sort_key("research", 0, 0.0, 0.0, aging_s=10.0) < shares.sort_key("shop", 0, 0.0, 0.0, aging_s=10.0):
        shares.charge(RESEARCH, 0.1, now=0.0)
        turns += 1
    assert turns == pytest.approx(3 * 51, abs=3)


def test_an_idle_tenant_accumulates_no_credit() -> None:
    shares = Shares()
    for _ in range(1000):
        shares.charge(RESEARCH, 1.0, now=0.0)
    shares.charge(SHOP, 1.0, now=0.0)
    assert shares.sort_key("research", 0, 0.0, 0.0, aging_s=10.0) < shares.sort_key("shop", 0, 0.0, 0.0, aging_s=10.0)


def test_a_tenants_queued_requests_are_limited() -> None:
    harness, few = Harness(), Tenant("shop", 1.0, max_queued=2)
    harness.submit(few)
    harness.submit(few, "phi-2")
    with pytest.raises(TenantLimit, match="2 requests") as caught:
        harness.submit(few)
    assert (caught.value.tenant, caught.value.limit) == ("shop", "waiting")
    harness.bound(2)
    harness.submit(few)


def test_a_tenant_that_fills_the_queue_locks_no_other_tenant_out() -> None:
    harness = Harness(capacity=10)
    waiting = harness.dispatcher.count
    for _ in range(10 - waiting):
        harness.submit(RESEARCH)
    with pytest.raises(NoCapacity):
        harness.submit(RESEARCH)
    harness.submit(SHOP)
    assert harness.dispatcher.count == 11


@pytest.mark.parametrize(
    ("tenant", "is_served", "rejection"),
    [(None, True, NoCapacity), (SHOP, True, NoCapacity), (SHOP, False, NoWorkers)],
    ids=["no tenant", "of a tenant", "of a tenant, in an outage"],
)
def test_a_tenants_request_that_times_out_before_its_turn_gets_a_retryable_rejection(
    tenant: Tenant | None,
    is_served: bool,  # noqa: FBT001
    rejection: type[RoostError],
) -> None:
    """A no-workers error would send it to a worker's queue, ahead of every other tenant."""
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d", longest_wait_s=5.0), rng=random.Random(1))
    if is_served:
        busy = worker("w", "llama-7b", slots=1, busy_slots=1, queue_depth=1, timings=timings(llama_7b=(5.0, 100.0)))
        decider.handle_event(Reported(busy, is_streamed=True), 0.0)
    assert isinstance(decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True, tenant=tenant), 0.0), Ticket)
    decider.handle_timer(0.1)
    decider.handle_timer(5.0)
    assert [type(effect.result) for effect in decider.effects() if isinstance(effect, ResultEffect)] == [rejection]


def test_a_tenant_is_ahead_if_it_would_exceed_another_active_tenants_usage() -> None:
    shares = Shares()
    shares.charge(SHOP, 1.0, now=0.0)
    shares.charge(RESEARCH, 3.0, now=5.0)
    assert shares.would_exceed_share(SHOP, 0.1, since=1.0)
    assert not shares.would_exceed_share(SHOP, 0.1, since=6.0), "no other tenant is active"
    shares.charge(RESEARCH, 9.0, now=6.0)
    assert not shares.would_exceed_share(SHOP, 2.0, since=1.0)
