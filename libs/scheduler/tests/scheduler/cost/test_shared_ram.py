"""Scheduling for workers that share one machine's RAM. Time is an argument."""

import random
from dataclasses import replace

import pytest

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.errors import ModelTooLarge, NoWorkers
from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import AgentTasks, CatalogueModel, ModelPhase, ModelStatus, ModelTiming, WorkerState
from roost.scheduler.autoscaling import WorkersWanted
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import LoadEffect
from roost.scheduler.inputs import Reported, TimePassed
from roost.scheduler.load_targets import LoadRequest, load_targets

RAM, LOAD_S = 65, 5.0
SIZES = {"huge": 90, "large": 55, "a": 40, "b": 40, "x": 20, "y": 20}
CATALOGUE = tuple(CatalogueModel(name, "simulated", size, load_time_s=LOAD_S) for name, size in SIZES.items())


def ready(name, **fields):
    return ModelStatus(name, ModelPhase.READY, SIZES[name], **fields)


class Machine:
    """A coordinator with 3 workers on one machine. `held` has the models of each that has any."""

    def __init__(self, catalogue=CATALOGUE, seed=1, policy="expected-wait", **held):
        self.view = ClusterView(dead_after_s=NEVER_S, catalogue=catalogue)
        self.decider = Decider(self.view, SchedulerConfig("d", policy, can_send_commands=True), rng=random.Random(seed))
        self.now, self.sequence = 100.0, 0
        for name in ("w1", "w2", "w3"):
            self.report(name, *held.get(name, ()), catalogue=catalogue)

    def report(self, worker, *models, **fields):
        self.sequence += 1
        state = WorkerState(
            worker,
            {each.name: each for each in models},
            queue_depth=sum(each.queued for each in models),
            epoch=1,
            sequence=self.sequence,
            slots=4,
            busy_slots=sum(each.in_flight for each in models),
            timings=dict.fromkeys(SIZES, ModelTiming(2.0, LOAD_S)),
            memory_capacity_bytes=RAM,
            memory_used_bytes=sum(each.size_bytes for each in models),
            preempts_background=True,
            shared_ram_id="machine",
            shared_ram_bytes=RAM,
        )
        self.decider.handle_event(Reported(replace(state, **fields), is_streamed=True, stream=1), self.now)

    def send(self, model, **fields):
        return self.decider.schedule(PlacementRequest("r", model, may_queue=True, **fields), self.now)

    def loads_within(self, seconds):
        loads = []
        for _ in range(round(10 * seconds)):
            self.now += 0.1
            self.decider.handle_event(TimePassed(), self.now)
            self.decider.handle_timer(self.now)
            loads += [each.model for each in self.decider.effects() if isinstance(each, LoadEffect)]
        return loads


def test_a_model_is_placed_although_no_single_worker_could_evict_enough():
    assert isinstance(Machine(w1=[ready("x")], w2=[ready("y")]).send("large"), Decision)


@pytest.mark.parametrize("seed", range(5))
def test_a_swap_goes_to_the_worker_whose_model_must_give_way(seed):
    assert Machine(seed=seed, w2=[ready("a")]).send("b").worker_id == "w2"


def test_another_machine_with_free_memory_is_preferred_to_an_eviction():
    machine = Machine(w2=[ready("a", in_flight=1)])
    machine.report("other", shared_ram_id="", shared_ram_bytes=0, catalogue=CATALOGUE)
    assert machine.send("b").worker_id == "other"


def test_an_agent_keeps_its_turn_although_the_other_workers_are_empty():
    machine = Machine(w2=[ready("a", tasks=AgentTasks(announced=1, reload_s=LOAD_S))])
    assert not isinstance(machine.send("b"), Decision)


def test_a_request_that_has_failed_on_the_only_holder_goes_to_another_worker():
    decision = Machine(w2=[ready("a")]).decider.schedule(PlacementRequest("r", "a", excluded=frozenset({"w2"})), 100.0)
    assert decision.worker_id in ("w1", "w3")


@pytest.mark.parametrize(("model", "gets_replica"), [("a", False), ("x", True)])
def test_a_long_queue_gets_no_replica_that_would_evict_the_first(model, gets_replica):
    machine = Machine(w2=[ready(model, in_flight=4, queued=40)])
    decisions = [machine.send(model) for _ in range(40)]
    is_elsewhere = any(isinstance(each, Decision) and each.worker_id != "w2" for each in decisions)
    assert (is_elsewhere or model in machine.loads_within(3)) == gets_replica


@pytest.mark.parametrize(("model", "gets_replica"), [("a", False), ("x", True)])
def test_a_minimum_of_replicas_that_the_machine_cannot_hold_causes_no_swaps(model, gets_replica):
    catalogue = tuple(replace(each, min_copies=2) if each.name == model else each for each in CATALOGUE)
    assert (model in Machine(catalogue, w2=[ready(model)]).loads_within(10)) == gets_replica


def test_a_busy_model_gets_no_replica_in_place_of_another_models_only_one():
    machine = Machine(w1=[ready("a")], w2=[ready("x", in_flight=4, queued=40)])
    decisions = [machine.send("x") for _ in range(40)]
    assert {each.worker_id for each in decisions if isinstance(each, Decision)} <= {"w2"}
    assert not machine.loads_within(3)


@pytest.mark.parametrize("policy", ["round-robin", "least-loaded", "random"])
def test_no_policy_moves_a_large_model_around_the_machine(policy):
    machine = Machine(policy=policy, w2=[ready("a")])
    assert {machine.send("a").worker_id for _ in range(6)} == {"w2"}


def test_a_pin_on_one_worker_keeps_a_load_from_all_that_share_its_ram_until_it_is_removed():
    machine = Machine(w2=[ready("a", is_pinned=True)])
    with pytest.raises(NoWorkers):
        machine.decider.schedule(PlacementRequest("r", "b"), machine.now)
    with pytest.raises(NoWorkers):
        load_targets(machine.view, LoadRequest("b"), lambda _: 0, lambda _: True)
    assert isinstance(machine.send("x", excluded=frozenset({"w2"})), Decision)
    machine.report("w2")
    assert isinstance(machine.decider.schedule(PlacementRequest("r", "b", excluded=frozenset({"w2"})), machine.now), Decision)


def test_an_operator_gets_only_as_many_replicas_as_the_machine_holds():
    view = Machine().view
    assert len(load_targets(view, LoadRequest("x", 3), lambda _: 0, lambda _: True).to_load) == 3
    with pytest.raises(NoWorkers):
        load_targets(view, LoadRequest("a", 2), lambda _: 0, lambda _: True)


@pytest.mark.parametrize("is_protected", [True, False])
def test_background_work_waits_for_another_workers_model_only_while_that_is_in_use(is_protected):
    machine = Machine(w1=[ready("x")], w2=[ready("y", is_protected=is_protected)])
    assert isinstance(machine.send("large", is_background=True), Decision) != is_protected


def test_a_model_that_is_too_large_gets_the_workers_own_remedy_and_asks_for_no_more_workers():
    machine = Machine(tuple(replace(each, why_too_large="buy RAM") if each.name == "huge" else each for each in CATALOGUE))
    with pytest.raises(ModelTooLarge, match="buy RAM") as refused:
        machine.send("huge")
    assert (refused.value.size_bytes, refused.value.budget_bytes) == (90, RAM)
    assert WorkersWanted().update(machine.decider.placer.plan_context, machine.now) <= 1
