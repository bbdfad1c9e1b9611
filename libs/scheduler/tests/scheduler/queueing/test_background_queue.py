"""The scheduler's background queue: groups, tenants, failures, missing workers, and what wakes it."""

import random
from dataclasses import replace

import pytest

from roost.cluster.decision import PlacementRequest, Tenant
from roost.cluster.errors import ModelLoadFailed, NoWorkers, UnknownModel
from roost.cluster.models.groups import ModelGroup
from roost.cluster.view import RESTART_S, ClusterView
from roost.cluster.worker_state import CatalogueModel, ModelFailure, ModelPhase, ModelStatus, WorkerState
from roost.scheduler import inputs
from roost.scheduler.config import SchedulerConfig
from roost.scheduler.decider import Decider
from roost.scheduler.effects import ResultEffect
from roost.scheduler.queueing.dispatcher import OUTAGE_S
from roost.scheduler.queueing.model_queue import Ticket

MODELS = (
    *(CatalogueModel(name, "simulated", 100) for name in ("chat", "local", "other")),
    CatalogueModel("any", "group", 0, group=ModelGroup(("local", "other"))),
)


class Scheduler:
    """A real scheduler with one worker, which has memory for one model."""

    def __init__(self):
        self.decider = Decider(ClusterView(dead_after_s=10**6, settle_s=0), SchedulerConfig("s"), rng=random.Random(1))
        self.now, self.sequence = 1.0, 0

    def report(self, loaded="", *, node_id="w", catalogue=MODELS, is_draining=False, failing=(), **status):
        self.sequence += 1
        self.now += 0.1
        models = {loaded: ModelStatus(loaded, ModelPhase.READY, 100, **status)} if loaded else {}
        state = WorkerState(node_id, models, epoch=1, sequence=self.sequence, slots=1, catalogue=catalogue, failing=dict(failing))
        state = replace(state, memory_capacity_bytes=100, memory_used_bytes=100 * len(models), preempts_background=True)
        self.decider.handle_event(inputs.Reported(replace(state, is_draining=is_draining), True), self.now)
        return self.results()

    def wait(self, seconds):
        self.now += seconds
        self.decider.handle_timer(self.now)
        return self.results()

    def results(self):
        return [each for each in self.decider.effects() if isinstance(each, ResultEffect)]

    def ask(self, model, *, is_background=True, **fields):
        return self.decider.schedule(PlacementRequest("r", model, may_queue=True, is_background=is_background, **fields), self.now)


@pytest.mark.parametrize(("loaded", "chosen"), [("", "local"), ("other", "other")], ids=["free memory", "the fallback is protected"])
def test_a_group_gets_its_preferred_model_if_spare_memory_allows(loaded, chosen):
    scheduler = Scheduler()
    scheduler.report(loaded, is_protected=True)
    assert scheduler.ask("any").model == chosen


def test_a_groups_model_is_chosen_when_the_request_leaves_the_queue():
    scheduler = Scheduler()
    scheduler.report("chat", is_protected=True)
    assert isinstance(scheduler.ask("any"), Ticket)
    [result] = [*scheduler.report("other", is_protected=True), *scheduler.wait(1)]
    assert result.result.model == "other"


def test_a_queue_that_waits_for_memory_sleeps_until_a_report_frees_some():
    scheduler = Scheduler()
    scheduler.report("chat", is_protected=True)
    ticket = scheduler.ask("local")
    assert scheduler.report("chat", is_protected=True, in_flight=1) == []
    assert scheduler.decider.next_timer() > scheduler.now + 30
    assert scheduler.decider.background.queued == {"local": 1}
    assert [each.ticket for each in scheduler.report("chat")] == [ticket]


def test_tenants_take_turns_by_weight():
    scheduler = Scheduler()
    scheduler.report("chat", is_protected=True)
    for tenant in (Tenant("early"), Tenant("late", 2.0)):
        for _ in range(30):
            scheduler.ask("local", tenant=tenant)
    served = []
    while len(served) < 15:
        scheduler.now += 60  # the worker has finished what it was given
        served += [each.ticket.request.tenant.name for each in scheduler.report("local")]
    assert served[:15].count("late") == 10


@pytest.mark.parametrize("is_background", [True, False])
def test_a_model_that_keeps_failing_to_load_is_rejected_at_once_and_tried_again_later(is_background):
    scheduler = Scheduler()
    scheduler.report(failing={"local": ModelFailure(2, 0, "no such file")})
    with pytest.raises(ModelLoadFailed, match="no such file"):
        scheduler.ask("local", is_background=is_background)
    scheduler.now += 10
    assert scheduler.ask("local", is_background=is_background).worker_id == "w"


def test_waiting_requests_learn_that_their_model_cannot_load():
    scheduler = Scheduler()
    scheduler.report("chat", is_protected=True)
    scheduler.ask("local")
    [result] = [*scheduler.report(failing={"local": ModelFailure(2, 0, "no such file")}), *scheduler.wait(0.5)]
    assert isinstance(result.result, ModelLoadFailed)


def test_the_model_of_a_worker_that_has_left_is_unavailable_for_a_while_and_then_unknown():
    scheduler = Scheduler()
    scheduler.report(node_id="stays", catalogue=MODELS[:1])
    scheduler.report(is_draining=True)
    scheduler.decider.handle_event(inputs.StreamEnded("w", 1, 0), scheduler.now)
    with pytest.raises(NoWorkers):
        scheduler.ask("local")
    scheduler.now += RESTART_S
    scheduler.report(node_id="stays", catalogue=MODELS[:1])
    with pytest.raises(UnknownModel):
        scheduler.ask("local")


@pytest.mark.parametrize(("is_back", "chosen"), [(True, "local"), (False, "other")])
@pytest.mark.parametrize("has_left", [False, True])
def test_a_group_waits_out_a_restart_of_its_preferred_models_worker(has_left, is_back, chosen):
    scheduler = Scheduler()
    scheduler.report(node_id="stays", catalogue=MODELS[2:])
    scheduler.report(is_draining=True)
    if has_left:
        scheduler.decider.handle_event(inputs.StreamEnded("w", 1, 0), scheduler.now)
    assert isinstance(scheduler.ask("any"), Ticket)
    assert scheduler.wait(5) == []
    results = scheduler.report(node_id="new") if is_back else []
    scheduler.now += OUTAGE_S
    results += [*scheduler.report(node_id="stays", catalogue=MODELS[2:]), *scheduler.wait(0.5)]
    assert [each.result.model for each in results] == [chosen]


def test_a_response_that_has_begun_goes_before_those_that_have_not():
    scheduler = Scheduler()
    scheduler.report("local", in_flight=1, queued=1)
    for _ in range(10):
        scheduler.ask("local")
    begun = scheduler.ask("local", is_continued=True)
    assert scheduler.report("local")[0].ticket is begun
    assert not isinstance(scheduler.ask("local", is_continued=True), Ticket)


@pytest.mark.parametrize(
    ("status", "busy_slots", "is_placed"),
    [
        (ModelStatus("chat", ModelPhase.LOADING, 100, queued=1), 0, True),
        (ModelStatus("chat", ModelPhase.LOADING, 100), 0, True),
        (ModelStatus("chat", ModelPhase.LOADING, 0, queued=1), 0, False),
        (ModelStatus("chat", ModelPhase.READY, 100, in_flight=1, queued=1), 1, False),
    ],
    ids=["a start", "a start, as gossip reports it", "memory", "a slot"],
)
def test_a_background_load_takes_free_memory_while_other_requests_wait_only_for_a_start(status, busy_slots, is_placed):
    scheduler = Scheduler()
    state = WorkerState("w", {"chat": status}, epoch=1, sequence=1, slots=1, busy_slots=busy_slots, queue_depth=1, catalogue=MODELS)
    state = replace(state, memory_capacity_bytes=300, memory_used_bytes=status.size_bytes, preempts_background=True)
    scheduler.decider.handle_event(inputs.Reported(state, True), scheduler.now)
    assert isinstance(scheduler.ask("local"), Ticket) is not is_placed
