"""Building the scheduler's view from membership and gossiped records. Time is an argument and the cluster is a dictionary."""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field

import pytest

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import NoWorkers
from roost.cluster.replica import Replica
from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import CatalogueModel, Liveness, ModelFailure, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.gossip.core.local_view import ARRIVAL_S, LocalView, sidecar_scheduler_config
from roost.gossip.core.records import DemandRecord, records_of
from roost.gossip.protocol.counters import Counters
from roost.gossip.protocol.events import ColdChanged, HotChanged, MemberChanged, MemberTransition
from roost.gossip.protocol.messages import MemberEntry, Status
from roost.gossip.protocol.state.hot_state import Load
from roost.gossip.wire.record_format import record_from_bytes, record_to_bytes
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.queueing.model_queue import Ticket


@dataclass
class World:
    """A node's simulated state, and the view built from it."""

    loads: dict[str, tuple[Load, float]] = field(default_factory=dict)
    records: dict[str, Mapping[str, bytes]] = field(default_factory=dict)
    counters: Counters = field(default_factory=Counters)

    def __post_init__(self) -> None:
        view = ClusterView(dead_after_s=NEVER_S, catalogue=[CatalogueModel("a", "simulated", 100)])
        self.decider = Decider(view, sidecar_scheduler_config("g", "expected-wait"), rng=random.Random(1))
        self.local = LocalView(self.decider.handle_event, view.entries, self, self.counters, read=record_from_bytes, wall_offset_s=1000.0)

    def peers(self) -> tuple[MemberEntry, ...]:
        return ()

    def load_of(self, name: str, now: float) -> tuple[Load, float] | None:
        load = self.loads.get(name)
        return None if load is None else (load[0], now - load[1])

    def keys_of(self, name: str) -> Mapping[str, bytes]:
        return self.records.get(name, {})

    def member(self, transition: MemberTransition, status: Status, name: str = "worker-1") -> None:
        self.local.handle_node_event(MemberChanged(transition, MemberEntry(name, ("127.0.0.1", 1), 1, 0, status)))

    def publishes(self, name: str = "worker-1", *, liveness: Liveness = Liveness.LIVE, **fields: object) -> None:
        state = WorkerState(name, **{"models": {"a": ModelStatus("a", ModelPhase.READY)}, "epoch": 1, **fields})  # type: ignore[arg-type]
        self.records[name] = {key: record_to_bytes(record) for key, record in records_of(state, liveness, None).items()}
        self.local.handle_node_event(ColdChanged(name))

    def publishes_demand(self, rate_per_s: float, name: str = "worker-1") -> None:
        self.records[name] = {**self.records[name], "d/a": record_to_bytes(DemandRecord(rate_per_s))}
        self.local.handle_node_event(ColdChanged(name))

    def load(self, load: Load, at: float, name: str = "worker-1") -> None:
        self.loads[name] = load, at
        self.local.handle_node_event(HotChanged((name,)))

    def liveness(self, now: float, name: str = "worker-1") -> Liveness | None:
        self.local.refresh(now)
        entry = self.decider.view.entries.get(name)
        return None if entry is None else entry.liveness

    def decide(self, now: float) -> str:
        self.local.refresh(now)
        return self.decider.placer.decide(PlacementRequest("r", "a"), now).worker_id


def world_with_worker() -> World:
    world = World()
    world.member(MemberTransition.JOINED, Status.ALIVE)
    world.publishes()
    world.load(Load(), 10.0)
    return world


def test_the_age_of_an_entry_counts_from_when_its_sidecar_wrote_it() -> None:
    world = world_with_worker()
    world.local.refresh(11.5)
    [entry] = world.decider.view.entries.values()
    assert (entry.age_s(12.0), entry.state.timestamp) == (2.0, 1010.0)


@pytest.mark.parametrize(
    ("transition", "status", "after"),
    [
        (MemberTransition.SUSPECTED, Status.SUSPECT, Liveness.SUSPECT),
        (MemberTransition.DIED, Status.DEAD, Liveness.DEAD),
        (MemberTransition.LEFT, Status.LEFT, None),
    ],
)
def test_a_sidecars_membership_status_applies_to_its_worker(transition: MemberTransition, status: Status, after: Liveness | None) -> None:
    world = world_with_worker()
    assert world.decide(10.1) == "worker-1"
    world.member(transition, status)
    world.load(Load(), 10.2)  # a late record does not revive the worker
    assert world.liveness(10.3) is after
    with pytest.raises(NoWorkers):
        world.decide(10.4)


def test_a_refuted_suspicion_gives_the_worker_back_at_once() -> None:
    world = world_with_worker()
    world.member(MemberTransition.SUSPECTED, Status.SUSPECT)
    assert world.liveness(10.3) is Liveness.SUSPECT
    world.member(MemberTransition.RECOVERED, Status.ALIVE)
    assert world.decide(10.4) == "worker-1"


def test_a_sidecar_is_authoritative_for_its_own_worker() -> None:
    world = world_with_worker()
    for liveness in (Liveness.SUSPECT, Liveness.DEAD, Liveness.LIVE):
        world.publishes(liveness=liveness)
        assert world.liveness(10.5) is liveness


def test_a_member_without_a_worker_is_not_in_the_view() -> None:
    world = World()
    world.member(MemberTransition.JOINED, Status.ALIVE)
    assert world.liveness(1.0) is None


def test_a_worker_whose_load_is_not_known_yet_takes_nothing() -> None:
    world = World()
    world.member(MemberTransition.JOINED, Status.ALIVE)
    world.publishes()
    with pytest.raises(NoWorkers, match="1 draining"):
        world.decide(1.0)


def test_a_sidecar_that_restarted_without_its_worker_offers_none() -> None:
    world = world_with_worker()
    world.local.refresh(10.1)
    world.records.clear()
    world.member(MemberTransition.RESTARTED, Status.ALIVE)
    assert world.liveness(10.2) is Liveness.SUSPECT
    world.publishes(epoch=2)
    assert world.liveness(10.3) is Liveness.LIVE


def test_a_worker_whose_clock_went_back_is_accepted_on_its_sidecars_authority() -> None:
    world = world_with_worker()
    world.publishes(epoch=9)
    assert world.liveness(10.1) is Liveness.LIVE
    world.publishes(epoch=3)
    assert world.liveness(10.2) is Liveness.LIVE
    assert world.decider.view.entries["worker-1"].state.epoch == 3


def test_reservations_end_with_a_load_that_was_written_after_the_request_arrived() -> None:
    world = world_with_worker()
    world.decide(10.1)
    world.load(Load(busy_slots=1), 10.1 + ARRIVAL_S / 2)
    world.local.refresh(11.0)
    assert world.decider.placer.reserved("worker-1") == 1
    world.load(Load(busy_slots=1), 10.2 + ARRIVAL_S)
    world.local.refresh(11.0)
    assert world.decider.placer.reserved("worker-1") == 0


def test_a_queued_request_is_assigned_when_a_member_with_a_worker_appears() -> None:
    world = World()
    waits = world.decider.schedule(PlacementRequest("r", "a", may_queue=True), 10.0)
    world.member(MemberTransition.JOINED, Status.ALIVE)
    world.publishes()
    world.local.refresh(10.1)  # nothing is known of its load yet
    world.load(Load(), 10.2)
    world.local.refresh(10.3)
    [answered] = [each for each in world.decider.effects() if isinstance(each, ResultEffect)]
    assert answered.ticket is waits
    assert isinstance(answered.result, Decision)
    assert answered.result.worker_id == "worker-1"


def test_records_that_cannot_be_read_are_counted_and_their_worker_gets_nothing() -> None:
    world = world_with_worker()
    world.local.refresh(10.1)
    world.records["worker-1"] = {"w": b"\xff\xff"}
    world.local.handle_node_event(ColdChanged("worker-1"))
    assert world.liveness(10.2) is Liveness.SUSPECT
    assert world.counters["records_invalid"] == 1


def test_another_sidecars_demand_counts_until_it_is_dead() -> None:
    world = world_with_worker()
    demand = world.decider.placer.demand
    for rate_per_s in (3.0, 1.0):
        world.publishes_demand(rate_per_s)
        world.local.refresh(10.1)
        assert demand.rate("a", 10.1) == rate_per_s
    world.member(MemberTransition.DIED, Status.DEAD)
    world.local.refresh(10.2)
    assert demand.rate("a", 10.2) == 0.0


def test_a_member_that_the_node_has_forgotten_is_forgotten() -> None:
    world = world_with_worker()
    world.local.refresh(10.1)
    world.local.forget_pruned(["worker-2"], "worker-9", 10.2)
    assert world.liveness(10.2) is None


def test_remaining_load_time_decreases_despite_other_updates() -> None:
    world = World()
    world.member(MemberTransition.JOINED, Status.ALIVE)
    loading = ModelStatus("a", ModelPhase.LOADING, 100, ready_in_s=5.0)
    for now in (1.0, 3.0):
        world.publishes(models={"a": loading, "b": ModelStatus("b", ModelPhase.READY, 100, in_flight=int(now))})
        world.load(Load(), now)
        world.local.refresh(now)
    [entry] = world.decider.view.entries.values()
    assert entry.state.models["a"].ready_in_s == 3.0


def test_other_sidecars_load_no_model_where_it_would_wait_for_one_in_use() -> None:
    world = World()
    for name, running in (("worker-1", 1), ("worker-2", 0)):
        world.member(MemberTransition.JOINED, Status.ALIVE, name)
        busy = {"b": ModelStatus("b", ModelPhase.READY, 100, in_flight=running)}
        state = WorkerState(name, busy, epoch=1, slots=4, memory_capacity_bytes=100, memory_used_bytes=100)
        records = records_of(state, Liveness.LIVE, None, {Replica("b")} if running else frozenset())
        world.records[name] = {key: record_to_bytes(record) for key, record in records.items()}
        world.local.handle_node_event(ColdChanged(name))
        world.load(Load(), 10.0, name)
    assert world.decide(10.1) == "worker-2"


def test_a_sidecar_defers_a_request_for_a_loads_cost_to_others_but_not_for_a_slot() -> None:
    world = World()
    world.member(MemberTransition.JOINED, Status.ALIVE)
    timings = {"a": ModelTiming(1.0, 5.0), "b": ModelTiming(1.0, 5.0)}
    world.publishes(
        models={"b": ModelStatus("b", ModelPhase.READY, 100)}, timings=timings, memory_capacity_bytes=100, memory_used_bytes=100
    )
    world.records["worker-1"] = {**world.records["worker-1"], "d/b": record_to_bytes(DemandRecord(5.0))}
    world.load(Load(busy_slots=1, queue_depth=3), 10.0)
    world.local.refresh(10.1)
    request = PlacementRequest("r", "a", may_queue=True)
    assert isinstance(world.decider.schedule(request, 10.1), Ticket)  # would evict b, which is in demand
    world.publishes(
        models={"a": ModelStatus("a", ModelPhase.READY, 100)}, timings=timings, memory_capacity_bytes=100, memory_used_bytes=100
    )
    world.local.refresh(10.2)
    [answered] = [effect for effect in world.decider.effects() if isinstance(effect, ResultEffect)]
    assert isinstance(answered.result, Decision)
    assert isinstance(world.decider.schedule(request, 10.3), Decision)


def test_a_backoff_starts_when_the_failure_arrives_although_the_load_record_is_older() -> None:
    world = world_with_worker()
    world.local.refresh(10.1)
    world.publishes(models={}, failing={"a": ModelFailure(1, 0, "its server is down")})
    world.local.refresh(12.0)
    with pytest.raises(NoWorkers):
        world.decide(12.7)
    assert world.decide(13.1) == "worker-1"
