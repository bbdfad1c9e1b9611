"""Tenants that share a decider: who is bound next, what a swap costs whoever caused it, and that nothing changes where there are none."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

import pytest
from placement_cases import GB, MODELS, Case, timings, worker

from roost.cluster.errors import NoCapacity, NoWorkers, RoostError, TenantLimit
from roost.cluster.view import ClusterView
from roost.cluster.worker_state import CacheResult, DecisionOutcome, ModelPhase, ModelStatus, WorkerState
from roost.placement.config import SchedulerConfig
from roost.placement.decider import Decider
from roost.placement.decision import Decision
from roost.placement.effects import AnswerEffect
from roost.placement.inputs import Reported
from roost.placement.queueing.dispatcher import Dispatcher
from roost.placement.queueing.fairness import Shares, Tenant
from roost.placement.queueing.model_queue import Ticket
from roost.placement.request import PlacementRequest

MEASURED = timings(llama_7b=(0.1, 2.0), phi_2=(0.1, 1.0))
RESEARCH, SHOP = Tenant("research", 3.0), Tenant("shop", 1.0)


class Room:
    """A worker with one slot that has both models, and those who wait for it; each report frees the slot."""

    def __init__(self, capacity: int = 1000) -> None:
        self.case = Case("expected-wait", [self._state(1, ())])
        self.dispatcher = Dispatcher(self.case.placer, capacity=capacity)
        self._sent: list[str] = []
        self._sequence = 1
        while self.ask(None):
            pass

    def ask(self, tenant: Tenant | None, model: str = "llama-7b", *, priority: int = 0, now: float = 0.0) -> bool:
        """True if it was bound at once."""
        request = PlacementRequest("r", model, priority, may_queue=True, tenant=tenant)
        decision = self.dispatcher.place(request, now)
        if decision is None:
            self.dispatcher.enqueue(request, now)
        else:
            self._sent.append(decision.decision_id)
        return decision is not None

    def bound(self, slots: int, *, began_at: float = 0.1) -> list[PlacementRequest]:
        """Who is bound as so many slots free, one after the other."""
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


def whose(requests: Iterable[PlacementRequest]) -> Counter[str]:
    return Counter("" if request.tenant is None else request.tenant.name for request in requests)


@pytest.mark.parametrize("models", [("llama-7b", "llama-7b"), ("llama-7b", "phi-2")], ids=["one model", "a model each"])
def test_tenants_whose_requests_wait_are_served_by_their_weights(models: tuple[str, str]) -> None:
    room = Room()
    for _ in range(100):  # the one with less weight came first
        room.ask(SHOP, models[1])
    for _ in range(100):
        room.ask(RESEARCH, models[0])
    served = whose(room.bound(40))
    assert served["research"] == pytest.approx(3 * served["shop"], abs=3)
    assert served["shop"] > 5


def test_who_comes_to_a_crowd_of_anothers_is_next() -> None:
    room = Room()
    for _ in range(100):
        room.ask(RESEARCH)
    room.bound(5)
    room.ask(SHOP, now=0.6)
    assert "shop" in whose(room.bound(2, began_at=0.7))


def test_who_goes_on_from_a_snapshot_knows_when_a_line_had_its_turn() -> None:
    room = Room()
    for _ in range(5):
        room.ask(SHOP)
    room.bound(1, began_at=0.7)
    (line,) = lines = room.dispatcher.snapshot()
    assert line.served_at >= 0.7
    room.dispatcher.restore(lines, room.dispatcher.last_ticket)
    assert room.dispatcher.snapshot() == lines


def test_a_higher_priority_is_served_first_whoever_has_had_more() -> None:
    room = Room()
    for _ in range(20):
        room.ask(SHOP)
    for _ in range(20):
        room.ask(RESEARCH, priority=3)
    first = room.bound(5)
    assert set(whose(first)) == {"research"}


def test_nobody_is_passed_over_for_ever_by_anothers_priority() -> None:
    room = Room()
    for _ in range(2):
        room.ask(SHOP)
    for _ in range(500):
        room.ask(RESEARCH, priority=3)
    assert "shop" in whose(room.bound(10, began_at=41.0)), "a priority grows by one each 10 s"


def test_whoever_caused_a_load_pays_for_it() -> None:
    shares = Shares()
    shares.charge(RESEARCH, 0.1, now=0.0)
    shares.charge(SHOP, 0.1 + 5.0, now=0.0)  # a request and a load
    turns = 0
    while shares.sort_key("research", 0, 0.0, 0.0, aging_s=10.0) < shares.sort_key("shop", 0, 0.0, 0.0, aging_s=10.0):
        shares.charge(RESEARCH, 0.1, now=0.0)
        turns += 1
    assert turns == pytest.approx(3 * 51, abs=3)


def test_whoever_was_away_has_saved_up_nothing() -> None:
    shares = Shares()
    for _ in range(1000):
        shares.charge(RESEARCH, 1.0, now=0.0)
    shares.charge(SHOP, 1.0, now=0.0)
    assert shares.sort_key("research", 0, 0.0, 0.0, aging_s=10.0) < shares.sort_key("shop", 0, 0.0, 0.0, aging_s=10.0)


def test_a_tenant_has_as_many_waiting_as_it_may_and_no_more() -> None:
    room, few = Room(), Tenant("shop", 1.0, max_queued=2)
    room.ask(few)
    room.ask(few, "phi-2")
    with pytest.raises(TenantLimit, match="2 requests") as caught:
        room.ask(few)
    assert (caught.value.tenant, caught.value.limit) == ("shop", "waiting")
    room.bound(2)
    room.ask(few)


def test_who_has_had_more_does_not_pass_the_others_by_not_waiting() -> None:
    """Into a worker's queue, which does not know tenants."""
    room = Room()
    room.case.placer.shares.charge(SHOP, 5.0, now=0.0)
    room.case.placer.shares.charge(RESEARCH, 5.0, now=0.0)
    hasty = PlacementRequest("r", "llama-7b")
    with pytest.raises(NoCapacity, match="allow_queueing"):
        room.dispatcher.place(replace(hasty, tenant=SHOP), 0.0)
    assert room.dispatcher.place(replace(hasty, tenant=RESEARCH), 0.0) is not None
    assert room.dispatcher.place(replace(hasty, tenant=SHOP), 60.0) is not None, "nobody else is there any more"


def test_one_who_fills_the_waiting_room_shuts_nobody_else_out() -> None:
    room = Room(capacity=10)
    waiting = len(room.dispatcher)
    for _ in range(10 - waiting):
        room.ask(RESEARCH)
    with pytest.raises(NoCapacity):
        room.ask(RESEARCH)
    room.ask(SHOP)
    assert len(room.dispatcher) == 11


@pytest.mark.parametrize(
    ("tenant", "is_served", "refusal"),
    [(None, True, NoWorkers), (SHOP, True, NoCapacity), (SHOP, False, NoWorkers)],
    ids=["of nobody", "of a tenant", "of a tenant, in an outage"],
)
def test_a_tenants_request_whose_turn_has_not_come_is_told_to_wait_again(
    tenant: Tenant | None,
    is_served: bool,  # noqa: FBT001
    refusal: type[RoostError],
) -> None:
    """Told that there is no worker it would go to a worker's queue, ahead of every other tenant."""
    decider = Decider(ClusterView(catalogue=MODELS), SchedulerConfig("d", longest_wait_s=5.0), rng=random.Random(1))
    if is_served:
        busy = worker("w", "llama-7b", slots=1, busy_slots=1, queue_depth=1, timings=timings(llama_7b=(5.0, 100.0)))
        decider.handle_event(Reported(busy, is_streamed=True), 0.0)
    assert isinstance(decider.schedule(PlacementRequest("r", "llama-7b", may_queue=True, tenant=tenant), 0.0), Ticket)
    decider.handle_timer(0.1)
    decider.handle_timer(5.0)
    assert [type(effect.result) for effect in decider.effects() if isinstance(effect, AnswerEffect)] == [refusal]


def test_who_would_have_had_more_than_another_who_is_there_is_ahead() -> None:
    shares = Shares()
    shares.charge(SHOP, 1.0, now=0.0)
    shares.charge(RESEARCH, 3.0, now=5.0)
    assert shares.would_be_ahead(SHOP, 0.1, since=1.0)
    assert not shares.would_be_ahead(SHOP, 0.1, since=6.0), "nobody else is there any more"
    shares.charge(RESEARCH, 9.0, now=6.0)
    assert not shares.would_be_ahead(SHOP, 2.0, since=1.0)
