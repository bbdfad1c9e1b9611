"""Workers that share one machine's RAM: real cores in virtual time."""

import random

import pytest
from machine_world import LOAD_S, MachineWorld

from roost.cluster.memory.pools import Holding
from roost.cluster.memory.victims import Victims
from roost.cluster.replica import Replica
from roost.worker.core.cache.model_cache import PROTECT_S
from roost.worker.core.cache.ram_division import SILENT_AFTER_S

SIZES = {"large": 55, "a": 40, "b": 40, "x": 20, "y": 20, "z": 20}


@pytest.fixture
def world():
    return MachineWorld(65, SIZES)


def test_a_model_that_fits_the_machine_takes_the_ram_of_the_other_workers_idle_models(world):
    for number, model in enumerate("xyz", 1):
        world.ask(number, model)
    assert world.ask(1, "large").result == "ok"
    assert world.loaded() == {(1, "large")}


def test_only_the_least_recently_used_models_of_the_machine_give_way(world):
    for number, model in ((2, "y"), (3, "z"), (1, "x")):
        world.ask(number, model)
    world.ask(1, "a")
    assert world.loaded() == {(1, "x"), (1, "a")}


def test_models_that_fit_together_evict_nothing(world):
    requests = [world.send(number, model) for number, model in enumerate("xyz", 1)]
    world.wait(2 * LOAD_S)
    assert {request.result for request in requests} == {"ok"}
    assert len(world.loads) == len(world.loaded()) == 3


def test_two_models_that_are_called_at_once_and_fit_only_alone_both_answer_with_one_load_each(world):
    world.wait(1)
    requests = [world.send(1, "a"), world.send(2, "b")]
    world.wait(10 * LOAD_S)
    assert [request.result for request in requests] == ["ok", "ok"]
    assert len(world.loads) == 2


def test_an_idle_model_gives_way_before_a_busy_one(world):
    world.ask(2, "y")
    world.ask(3, "z")
    running = world.send(2, "y", run_s=1000)
    assert world.ask(1, "a").result == "ok"
    assert world.loaded() == {(1, "a"), (2, "y")}
    assert not running.result


def test_a_model_that_is_never_idle_finishes_its_requests_gives_way_and_comes_back(world):
    world.ask(1, "a")
    stream, waiting = [world.send(1, "a", run_s=3)], world.send(2, "b")
    for _ in range(20):
        stream.append(world.send(1, "a", run_s=3))
        world.wait(1)
    assert waiting.result == "ok"
    world.wait(60)
    assert {request.result for request in stream} == {"ok"}
    assert world.loads == [(1, "a"), (2, "b"), (1, "a")]


def test_small_loads_do_not_take_the_ram_that_an_earlier_large_one_waits_for(world):
    world.send(1, "a", run_s=20)
    world.wait(3)
    large = world.send(2, "large")
    world.wait(1)
    small = world.ask(3, "x")
    assert large.result == "ok"
    assert large.ended_at < small.ended_at


def test_a_small_load_takes_the_ram_that_an_earlier_one_will_not_need(world):
    world.send(1, "a", run_s=1000)
    world.wait(3)
    waiting = world.send(2, "b")
    world.wait(1)
    assert world.ask(3, "x").result == "ok"
    assert not waiting.result


def test_the_model_that_a_scheduler_has_chosen_goes_before_another_workers_older_one(world):
    for number, model in ((3, "y"), (2, "x"), (1, "x")):
        world.ask(number, model)
    world.workers[1].core.commands.preload("z", world.now, leaving=Victims((Replica("x"),), evicts_no_other=True))
    world.wait(2 * LOAD_S)
    assert world.loaded() == {(1, "z"), (2, "x"), (3, "y")}


def test_a_model_that_a_workers_own_limit_evicts_spares_the_other_workers():
    world = MachineWorld(65, SIZES, limits={1: 45})
    world.ask(2, "y")
    world.ask(1, "a")
    world.ask(1, "x")
    assert world.loaded() == {(1, "x"), (2, "y")}


@pytest.mark.parametrize(("a", "b", "prompts"), [(47_000, 10_000, (8500, 300)), (27_000, 27_000, (6000, 6000))])
def test_two_workers_models_that_fit_together_only_with_small_caches_stop_evicting_each_other(a, b, prompts):
    world = MachineWorld(65_000, {"a": a, "b": b}, has_caches=True)
    for _ in range(10):
        world.ask(2, "b", prompt=prompts[1])
        world.ask(1, "a", prompt=prompts[0])
    assert len(world.loads) <= 4


def test_a_higher_priority_overtakes_another_workers_load(world):
    world.send(1, "large", run_s=5)
    world.wait(3)
    plain = world.send(2, "a")
    world.wait(1)
    urgent = world.send(3, "b", priority=5)
    world.wait(30)
    assert 0 < urgent.ended_at < plain.ended_at


def test_another_workers_pinned_model_stays_and_the_error_names_it(world):
    world.pin(2, "a")
    refused = world.ask(1, "b")
    assert refused.result == "NoCapacity"
    assert "w2" in str(refused.error)
    assert world.ask(1, "x").result == "ok"
    assert world.loaded() == {(2, "a"), (1, "x")}


def test_background_work_takes_another_workers_ram_only_once_its_model_is_no_longer_used(world):
    world.ask(2, "a")
    assert world.ask(1, "b", is_background=True).result == "Preempted"
    world.wait(PROTECT_S + 1)
    assert world.ask(1, "b", is_background=True).result == "ok"


def test_another_workers_background_work_stops_for_a_request(world):
    batch = world.send(2, "a", run_s=1000, is_background=True)
    world.wait(2 * LOAD_S)
    assert world.ask(1, "b").result == "ok"
    assert batch.result == "Preempted"


def test_the_ram_of_a_killed_worker_returns(world):
    world.pin(2, "large")
    world.kill(2)
    world.wait(1)
    assert world.ask(1, "a").result == "ok"


def test_a_frozen_worker_keeps_its_ram_and_is_not_waited_for(world):
    world.ask(2, "y")
    world.ask(3, "a")
    world.workers[2].is_frozen = True
    assert world.ask(1, "b").result == "ok"
    world.wait(SILENT_AFTER_S)
    refused = world.ask(1, "large")
    assert refused.result == "NoCapacity"
    assert "w2" in str(refused.error)


def test_a_model_that_outgrows_the_machine_evicts_another_workers_idle_one(world):
    world.ask(2, "y")
    world.send(1, "a", run_s=100)
    world.wait(2 * LOAD_S)
    world.workers[1].core.lifecycle.resize(Replica("a"), Holding(50), world.now)
    world.wait(2)
    assert world.loaded() == {(1, "a")}


def test_a_worker_keeps_to_its_own_limit_too():
    world = MachineWorld(100, SIZES, limits={1: 45})
    assert world.ask(1, "large").result == "ModelTooLarge"
    world.ask(1, "a")
    world.ask(1, "x")
    assert world.loaded() == {(1, "x")}


@pytest.mark.parametrize("seed", range(15))
def test_under_any_traffic_and_crashes_the_ram_is_never_exceeded_every_request_ends_and_the_machine_comes_to_rest(seed):
    rng = random.Random(seed)
    sizes = {f"m{number}": rng.randint(5, 100) for number in range(rng.randint(2, 6))}
    world = MachineWorld(100, sizes, workers=rng.randint(2, 4))
    requests, background = [], []
    for _ in range(60):
        number, model, run_s = rng.choice(list(world.workers)), rng.choice(list(sizes)), rng.expovariate(1.0)
        draw = rng.random()
        if draw < 0.04:
            world.kill(number)
            world.start(number)
        elif draw < 0.2:
            background.append(world.send(number, model, run_s, is_background=True))
        else:
            requests.append(world.send(number, model, run_s, priority=rng.choice((0, 0, 0, 3))))
        world.wait(rng.choice((0, 0, 0.1, 1, 4)))
    world.wait(200)
    assert {request.result for request in requests} <= {"ok", "killed"}
    assert {request.result for request in background} <= {"ok", "killed", "Preempted"}
    loads = len(world.loads)
    world.wait(20)
    assert len(world.loads) == loads <= len(requests) + len(background)
    assert not any(each.is_draining for worker in world.workers.values() for each in worker.core.cache.resident)
