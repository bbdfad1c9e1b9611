"""Simulated workers with GPUs: no pool is ever over budget, and no request starves, with one- and multi-GPU models."""

import json
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from roost.cli.simulate import build_app
from roost.cluster.catalogue import ModelSpec
from roost.sim import Ask, Reports, Simulation, Tier, equal_models, exponential, kill_worker, poisson, restart_worker, zipf

GB = 1_000_000_000
GPU_BYTES, HOST_BYTES = 24 * GB, 16 * GB
SHAPES = ((1, 8), (1, 20), (2, 40), (1, 13), (4, 80), (1, 22), (2, 24), (0, 10), (1, 5), (4, 40), (1, 16), (0, 12))  # GPUs, GB
MIXED = tuple(
    ModelSpec(f"model-{number:02}", "simulated", "published", size * GB, max_parallel=4, gpus=gpus)
    for number, (gpus, size) in enumerate(SHAPES * 2)
)
PLANES = pytest.mark.parametrize(
    "plane",
    [{"plane": "central"}, {"plane": "gossip", "gossip_model": "protocol"}, {"plane": "gossip", "gossip_model": "drawn"}],
    ids=["central", "gossip", "sampled gossip"],
)


def mixed(seed, **settings):
    common = {"workers": 4, "slots": 4, "gpus": 4, "host_bytes": HOST_BYTES, "models": MIXED, "popularity": zipf(len(MIXED), 0.8)}
    traffic = {"arrivals": poisson(6.0), "service": exponential(0.5), "load": 1.0, "may_queue": True, "reports": Reports()}
    return Simulation(**common | traffic | settings, seed=seed)


def watch_pools(simulation):
    """After every change on a worker, add up its models by pool. Return the list that collects the highest use of any GPU."""
    peaks = []

    def check(machine):
        resident = list(machine.core.cache.resident)
        assert sum(each.size_bytes for each in resident if each.footprint is None) <= HOST_BYTES
        on_gpus = [each.footprint for each in resident if each.footprint is not None]
        assert all(len(set(each.cards)) == each.gpus for each in on_gpus)
        peaks.append(max(sum(each.gpu_bytes for each in on_gpus if card in each.cards) for card in range(4)))

    for machine in simulation.machines:
        machine.on_change.append(lambda machine=machine: check(machine))
    return peaks


@PLANES
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=[pytest.mark.slow, pytest.mark.theory])])
def test_no_pool_is_over_budget_and_no_request_starves(plane, seed):
    simulation = mixed(seed, **plane)
    peaks = watch_pools(simulation)
    run = simulation.run(duration_s=60)
    assert 0.9 * GPU_BYTES < max(peaks) <= GPU_BYTES
    assert run.totals["evictions"] > 30
    assert len(run.waits) == len(run.ledger) > 300
    assert max(run.waits) < 15


@PLANES
def test_models_go_only_to_workers_with_enough_gpus(plane):
    tiers = (Tier(gpus=0), Tier(gpus=1), Tier(gpus=2), Tier(), Tier())
    run = mixed(3, workers=5, tiers=tiers, max_attempts=1, arrivals=poisson(3.0), **plane).run(duration_s=40)
    assert len(run.waits) == len(run.ledger) > 100
    assert set(run.workers) >= {1, 2, 3, 4}


def test_pools_stay_within_budget_across_a_worker_restart():
    simulation = mixed(4, faults=[*kill_worker(10, 1), *restart_worker(20, 1)])
    peaks = watch_pools(simulation)
    run = simulation.run(duration_s=40)
    assert max(peaks) <= GPU_BYTES
    assert len(run.waits) == len(run.ledger)


def loads_of(**memory):
    trace = [Ask(10.0 * number, number % 3) for number in range(9)]
    return Simulation(models=equal_models(3, 1, 16 * GB), trace=trace, service=0.1, load=1.0, warm=False, **memory).run().totals["loads"]


def test_two_gpus_hold_fewer_models_than_one_pool_of_their_total():
    assert loads_of(memory_bytes=48 * GB) == 3
    assert loads_of(gpus=2) == 9
    assert loads_of(gpus=3) == 3
    assert loads_of(gpus=3, cache_models=2) == 9


def test_a_model_takes_the_fewest_gpus_that_hold_it():
    simulation = Simulation(gpus=4, models=equal_models(1, 1, 50 * GB), arrivals=poisson(1.0), service=0.1, warm=True)
    assert [each.footprint.cards for each in simulation.machines[0].core.cache.resident] == [(0, 1, 2)]
    assert simulation.run(requests=5).hit_rate == 1.0


@pytest.mark.parametrize("gpus", [0, 1])
def test_a_model_for_more_gpus_than_any_worker_has_is_rejected_at_once(gpus):
    models = [replace(spec, gpus=2) for spec in equal_models(1, 1)]
    simulation = Simulation(gpus=gpus, models=models, trace=[Ask(0.0, 0)], service=0.1, may_queue=True)
    run = simulation.run()
    assert (len(run.waits), run.totals["open"], run.totals["loads"]) == (0, 0, 0)
    assert run.duration_s < 1


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"gpus": -1}, "gpus"),
        ({"gpus": 65}, "gpus"),
        ({"tiers": [Tier(gpus=-1)]}, "gpus"),
        ({"gpus": 1, "gpu_bytes": 0}, "gpu_bytes"),
        ({"gpus": 1, "host_bytes": 0.5}, "host_bytes"),
        ({"gpus": 2, "models": equal_models(3, 1, 16 * GB), "warm": True}, "warm"),
    ],
)
def test_an_invalid_gpu_setting_is_named(settings, named):
    with pytest.raises(ValueError, match=named):
        Simulation(arrivals=poisson(1.0), service=0.1, **settings)


def simulate(flags):
    return CliRunner().invoke(build_app(), f"--workers 1 --models 6 --zipf 0 --rate 2 --service 0.1 --load 0.1 --json {flags}".split())


def test_the_command_gives_workers_gpus():
    def evictions(flags):
        return json.loads(simulate(flags).stdout)["totals"]["evictions"]

    assert evictions("--gpus 6") == evictions("--gpus 3 --gpu-gb 33") == 0
    assert evictions("--gpus 5") > evictions("--gpus 5 --model-gpus 0,1") == 0


@pytest.mark.parametrize(
    ("flags", "named"),
    [
        ("--model-gpus 1", "--model-gpus"),
        ("--gpu-gb 80", "--gpu-gb"),
        ("--gpus 2 --model-gpus 1,x", "--model-gpus"),
        ("--gpus 2 --model-gpus 4", "--model-gpus"),
        ("--gpus 1 --gpu-gb 8", "--gpu-gb"),
    ],
)
def test_the_command_names_an_invalid_gpu_flag(flags, named):
    result = simulate(flags)
    assert result.exit_code == 2
    assert named in result.stderr
