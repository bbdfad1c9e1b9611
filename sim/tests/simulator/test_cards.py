"""Servers on simulated GPUs: they share a card's time and start one at a time, and a busy model gets the cards of quiet ones."""

from dataclasses import replace

import pytest

from roost.cluster.catalogue import ModelSpec
from roost.sim import Ask, BatchingServer, Reports, Simulation
from roost.sim.workers.worker import SimWorkerConfig
from roost.worker.core.worker_core import Capacity

GB = 10**9
SERVER = BatchingServer(step_s=0.1, token_s=0.0, attend_s=0.0, read_s=0.0)


def model(name, size_gb, gpus=1):
    return ModelSpec(name, "simulated", "published", size_gb * GB, max_parallel=8, gpus=gpus)


def play(models, asks, gpus, server=SERVER, load=10.0, **settings):
    simulation = Simulation(models=models, trace=asks, gpus=gpus, gpu_bytes=80 * GB, server=server, load=load, may_queue=True, **settings)
    return simulation, simulation.run()


@pytest.mark.parametrize(("gpus", "expected_s"), [(1, [20.0, 30.0]), (2, [10.0, 20.0])])
def test_servers_on_one_card_share_its_time_while_both_have_requests(gpus, expected_s):
    _, run = play([model("a", 20), model("b", 20)], [Ask(0.0, 0, 10, 100), Ask(0.0, 1, 10, 200)], gpus, warm=True)
    assert list(run.sojourns) == pytest.approx(expected_s, abs=0.3)


def test_a_model_on_several_cards_runs_at_the_pace_of_the_busiest():
    _, run = play([model("wide", 80, gpus=2), model("a", 20)], [Ask(0.0, 0, 10, 100), Ask(0.0, 1, 10, 100)], 2, warm=True)
    assert list(run.sojourns) == pytest.approx([20.0, 20.0], abs=0.3)


@pytest.mark.parametrize(("gpus", "expected_s"), [(1, [10.1, 20.1]), (2, [10.1, 10.1])])
def test_a_card_starts_one_server_at_a_time_and_the_wait_is_no_load_time(gpus, expected_s):
    simulation, run = play([model("a", 20), model("b", 20)], [Ask(0.0, 0, 10, 1), Ask(0.0, 1, 10, 1)], gpus)
    assert list(run.ttfts) == pytest.approx(expected_s, abs=0.2)
    assert simulation.machines[0].core.times.measured_load_s("b") == pytest.approx(10.0)


@pytest.mark.parametrize(("size_gb", "served"), [(17, 0), (19, 1)])
def test_the_kv_cache_is_what_the_weights_leave(size_gb, served):
    server = replace(SERVER, kv_token_bytes=10**6, fixed_bytes=16 * GB)
    _, run = play([model("a", size_gb)], [Ask(0.0, 0, 2000, 1)], 1, server)
    assert len(run.sojourns) == served


@pytest.mark.parametrize("load_s", [10.0, 80.0])
def test_a_model_whose_kv_cache_is_full_gets_the_card_of_a_quiet_one_that_can_move(load_s):
    """Its cache holds 4 requests, so a replica serves only 0.8 of the 1 a second. The quiet models share a card, and then keep it."""
    servers = {name: replace(SERVER, step_s=0.05, token_s=1e-5, cache_tokens=20_000) for name in ("busy", "a", "b")}
    models = [replace(model("busy", 60), max_parallel=64), model("a", 30), model("b", 30)]
    quiet = [Ask(20.0 * step, 1 + step % 2, 100, 10) for step in range(45)]
    busy = [Ask(100.0 + step, 0, 4500, 100, conversation=1 + step) for step in range(800)]
    _, run = play(models, sorted(quiet + busy), 1, servers, workers=3, reports=Reports(), load=load_s)
    assert max(each.ttft_s for each in run.ledger.records() if each.arrival_s > 100.0 + 6 * load_s + 30) < 1.0
    assert run.totals["loads"] == 5


def test_two_quiet_models_do_not_give_way_for_one_free_place():
    servers = dict.fromkeys(("busy", "a", "b", "c"), replace(SERVER, step_s=0.05, token_s=1e-5, cache_tokens=20_000))
    models = [replace(model("busy", 60), max_parallel=64), *(model(name, 30) for name in "abc")]
    quiet = [Ask(step * 20 / 3, 1 + step % 3, 100, 10) for step in range(120)]
    busy = [Ask(100.0 + step, 0, 4500, 100, conversation=1 + step) for step in range(700)]
    _, run = play(models, sorted(quiet + busy), 1, servers, workers=3, reports=Reports(), load=60.0)
    assert run.totals["loads"] <= 8


def test_a_request_that_pins_keep_out_ends_long_before_its_deadline():
    config = SimWorkerConfig(Capacity(80 * GB, 4, 256), ("pinned",), pinned=frozenset({"pinned"}))
    models = [ModelSpec(name, "simulated", "published", 60 * GB) for name in ("pinned", "other")]
    run = Simulation(models=models, configs=[config], trace=[Ask(0.0, 1, 10, 1)], may_queue=True, warm=False, timeout_s=3600.0).run()
    assert not run.sojourns
    assert 0.0 < run.ledger.sojourn_s[0] < 60.0
