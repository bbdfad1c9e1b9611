"""A load waits for the tasks on the model that it would evict. Time is an argument."""

import random
from dataclasses import replace

import pytest
from placement_cases import GB

from roost.cluster.decision import Decision, PlacementRequest
from roost.cluster.view import NEVER_S, ClusterView
from roost.cluster.worker_state import AgentTasks, CatalogueModel, ModelPhase, ModelStatus, WorkerState
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ReadAheadEffect, ResultEffect
from roost.scheduler.inputs import Reported

LOAD_S, TURN_S = 10.0, 40.0
CATALOGUE = tuple(CatalogueModel(name, "simulated", GB, load_time_s=LOAD_S) for name in "abcd")
AGENT = AgentTasks(announced=1, reload_s=LOAD_S)


class Scheduler:
    """A coordinator whose workers hold one idle model each."""

    def __init__(self, **config):
        view = ClusterView(dead_after_s=NEVER_S, catalogue=CATALOGUE)
        self.decider = Decider(view, SchedulerConfig("d", can_send_commands=True, **config), rng=random.Random(1))
        self.now, self.sequence = 100.0, 0

    def report(self, tasks, model="a", worker="w1"):
        self.sequence += 1
        models = {model: ModelStatus(model, ModelPhase.READY, GB, tasks=tasks)}
        state = WorkerState(worker, models, epoch=1, sequence=self.sequence, slots=4, memory_capacity_bytes=GB, memory_used_bytes=GB)
        self.decider.handle_event(Reported(state, is_streamed=True, stream=1), self.now)
        return self

    def send(self, model="b", **fields):
        return self.decider.schedule(PlacementRequest("r", model, may_queue=True, **fields), self.now)

    def wait(self, model="b", **fields):
        """Send a request, and return how long it is queued and its decision."""
        began_at, result = self.now, self.send(model, **fields)
        while not isinstance(result, Decision):
            self.now = self.decider.next_timer()
            self.decider.handle_timer(self.now)
            result = next((each.result for each in self.decider.effects() if isinstance(each, ResultEffect)), None)
        return self.now - began_at, result


@pytest.mark.parametrize(
    ("tasks", "fields", "wait_s"),
    [
        pytest.param(AGENT, {}, TURN_S, id="a turn"),
        pytest.param(replace(AGENT, announced=20), {}, TURN_S, id="many agents"),
        pytest.param(replace(AGENT, prefill_s=5.0), {}, 60.0, id="lost prefill"),
        pytest.param(replace(AGENT, reload_s=1.0), {}, TURN_S, id="the waiting model is slower"),
        pytest.param(replace(AGENT, priority=5), {"priority": 5}, TURN_S, id="equal priority"),
        pytest.param(replace(AGENT, priority=5), {"priority": 6}, 0.0, id="higher priority"),
        pytest.param(AGENT, {"deadline_s": 20.0}, 0.0, id="no time to wait"),
        pytest.param(AgentTasks(return_share=0.9), {}, 0.0, id="final answer"),
        pytest.param(AgentTasks(inferred=1, reload_s=LOAD_S), {}, 0.0, id="may be the same user"),
        pytest.param(None, {}, 0.0, id="older worker"),
    ],
)
def test_how_long_a_load_waits(tasks, fields, wait_s):
    assert Scheduler().report(tasks).wait(**fields)[0] == pytest.approx(wait_s, abs=0.6)


def test_many_waiting_requests_shorten_the_turn():
    scheduler = Scheduler().report(AGENT)
    for _ in range(11):
        scheduler.send()
    assert scheduler.wait()[0] == pytest.approx(6 * LOAD_S / 12, abs=0.6)


def test_the_turn_ends_before_the_queue_times_out():
    assert Scheduler(longest_wait_s=20.0).report(AGENT).wait()[0] < 20.0


@pytest.mark.parametrize(("pause_s", "wait_s"), [(1.0, TURN_S - 31.0), (600.0, TURN_S)])
def test_a_client_that_times_out_and_retries_soon_keeps_the_time_that_it_has_waited(pause_s, wait_s):
    scheduler = Scheduler().report(AGENT)
    ticket = scheduler.send()
    scheduler.now += 30.0
    scheduler.decider.handle_timer(scheduler.now)
    scheduler.decider.cancel(ticket, scheduler.now)
    scheduler.now += pause_s
    assert scheduler.wait()[0] == pytest.approx(wait_s, abs=0.6)


def test_the_end_of_the_task_ends_the_wait_and_the_decision_gives_its_cause():
    scheduler = Scheduler().report(AGENT)
    scheduler.send()
    scheduler.now += 1.0
    [decision] = [each.result for each in scheduler.report(None).decider.effects() if isinstance(each, ResultEffect)]
    assert "agent-turn" in decision.reason
    assert "4 load times" in decision.reason


def test_a_load_goes_to_the_worker_without_a_task():
    for held, free in (("w1", "w2"), ("w2", "w1")):
        waited_s, decision = Scheduler().report(AGENT, "a", held).report(None, "c", free).wait()
        assert (waited_s, decision.worker_id) == (0.0, free)


def test_an_agent_whose_model_has_another_replica_holds_nothing():
    assert Scheduler().report(AGENT, "a", "w1").report(AGENT, "a", "w2").wait()[0] == 0.0


def test_the_worker_is_told_once_to_read_ahead_for_the_first_waiting_model():
    scheduler = Scheduler().report(AGENT)
    for model in "bcb":
        scheduler.send(model)
    scheduler.decider.handle_timer(scheduler.now + 1.0)
    assert [each[:2] for each in scheduler.decider.effects() if isinstance(each, ReadAheadEffect)] == [("w1", "b")]
