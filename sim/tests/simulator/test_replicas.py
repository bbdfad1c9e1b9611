"""The scheduler and a worker's core on one simulated machine with several GPUs."""

import pytest

from roost.cluster.model_spec import ModelSpec
from roost.cluster.replica import Replica
from roost.sim import Ask, Simulation
from roost.sim.batching.server import BatchingServer

GB = 10**9
SERVER = BatchingServer(step_s=0.02, token_s=1e-3)


def model(name, size_gb, gpus=1):
    return ModelSpec(name, "simulated", "published", size_gb * GB, max_parallel=8, gpus=gpus)


def steady(number, every_s, until_s, from_s=0.0):
    return [Ask(from_s + step * every_s, number, 1000, 50) for step in range(round((until_s - from_s) / every_s))]


def play(models, asks, gpus, **settings):
    asks = sorted(asks, key=lambda ask: ask.at_s)
    settings = {"workers": 1, "server": SERVER, "load": 5.0, "may_queue": True, "warm": False} | settings
    simulation = Simulation(models=models, trace=asks, gpus=gpus, gpu_bytes=80 * GB, **settings)
    run = simulation.run()
    assert len(run.ttfts) == len(asks)
    return simulation.machines[0].core, run


def cards_of(core, name):
    return sorted(each.cards for each in core.cache.replicas(name))


@pytest.mark.parametrize("plane", ["central", "gossip"])
def test_a_busy_model_gets_every_gpu_and_its_waits_end(plane):
    core, run = play([model("a", 60)], steady(0, 0.5, 200), 4, plane=plane)
    assert cards_of(core, "a") == [(0,), (1,), (2,), (3,)]
    assert max(list(run.ttfts)[-50:]) < 5.0


def test_a_model_on_two_gpus_gets_the_other_two():
    core, _ = play([model("a", 120, gpus=2)], steady(0, 0.8, 100), 5)
    assert sorted(card for cards in cards_of(core, "a") for card in cards) == [0, 1, 2, 3]


def test_one_caller_keeps_to_one_gpu():
    core, _ = play([model("a", 60)], [Ask(0.0, 0, 1000, 50), *steady(0, 4.0, 200, from_s=10.0)], 4)
    assert core.lifecycle.loads == 1


def test_quiet_models_leave_whole_gpus_to_a_large_one():
    small = [model(f"s{number}", 22) for number in range(6)]
    core, _ = play([*small, model("large", 300, gpus=4)], [Ask(20.0 * number, number, 10, 5) for number in range(7)], 6)
    assert (core.lifecycle.loads, core.lifecycle.evictions) == (7, 0)


def test_a_busy_model_gets_the_gpu_of_a_quiet_one_that_can_move():
    models = [model("busy", 70), model("a", 30), model("b", 30)]
    asks = [*steady(1, 20.0, 400), *steady(2, 20.0, 400, from_s=1.0), *steady(0, 0.7, 400, from_s=30.0)]
    core, _ = play(models, asks, 3)
    assert len(cards_of(core, "busy")) == 2
    assert cards_of(core, "a") == cards_of(core, "b") != []


def test_a_load_that_waits_for_one_gpu_lets_a_load_on_another_pass():
    models = [model("a", 70), model("b", 50), model("c", 70), model("d", 20)]
    simulation = Simulation(workers=1, models=models, trace=[Ask(0.0, 0, 1, 1)], gpus=2, gpu_bytes=80 * GB, warm=False)
    cache = simulation.machines[0].core.cache
    specs = {each.name: each for each in simulation.machines[0].core.catalogue}
    for name in "abcd":
        acquired = cache.acquire(Replica(name), specs[name].memory_bytes, 0.0, (Replica("a"),), specs[name].footprint)
        cache.loaded(acquired.lease.residency, 8, 0.0)
    assert [each.model for each in cache.waiting] == ["c"]
    assert cache.get(Replica("a")).is_draining
    assert cache.get(Replica("d")).cards == cache.get(Replica("b")).cards


def test_a_conversation_returns_to_its_replica():
    turns = [Ask(3.0 * turn + chat / 4, 0, 4000 + 200 * turn, 20, conversation=chat + 1) for turn in range(30) for chat in range(8)]
    _, run = play([model("a", 60)], turns, 4)
    assert max(list(run.ttfts)[-80:]) < 2.0  # a whole prefill takes 8 s
