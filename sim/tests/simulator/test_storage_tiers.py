"""Simulated storage tiers: what a cold start costs from each tier, and what schedulers gain by knowing the tiers."""

import random

import pytest

from roost.sim import Ask, Simulation, SleepMode, Storage, equal_models, exponential, kill_worker, poisson, restart_worker, zipf

GB = 1_000_000_000
SIZE, LOAD_S, HUB_S, PEER_S = 16 * GB, 60.0, 160.0, 12.8
SLEEP = SleepMode(256 * GB)
PLANES = pytest.mark.parametrize(
    "plane",
    [{"plane": "central"}, {"plane": "gossip", "gossip_model": "protocol"}, {"plane": "gossip", "gossip_model": "drawn"}],
    ids=["central", "gossip", "sampled gossip"],
)


def simulation(storage, models=2, **settings):
    """Build a cluster whose workers each have one GPU, which holds one model."""
    common = {"slots": 4, "gpus": 1, "host_bytes": 128 * GB, "load": LOAD_S, "service": 1.0, "may_queue": True}
    return Simulation(**common | settings, models=equal_models(models, 4, SIZE), storage=storage)


def weights(models, size_bytes):
    return {spec.name: size_bytes for spec in equal_models(models, 4)}


def in_turn(*models, gap_s=300.0):
    return [Ask(1.0 + number * gap_s, model, 10, 10) for number, model in enumerate(models)]


def test_a_model_is_downloaded_once_and_then_loads_from_disk():
    run = simulation(Storage(disk_bytes=2 * SIZE), trace=in_turn(0, 1, 0)).run()
    assert list(run.waits) == pytest.approx([HUB_S + LOAD_S, HUB_S + LOAD_S, LOAD_S], abs=0.5)
    assert run.totals["downloads"] == 2


def test_a_full_disk_loses_its_least_recently_used_model():
    run = simulation(Storage(disk_bytes=2 * SIZE), models=3, trace=in_turn(0, 1, 2, 1, 0)).run()
    assert list(run.waits)[3:] == pytest.approx([LOAD_S, HUB_S + LOAD_S], abs=0.5)


def test_a_second_worker_copies_from_the_first():
    run = simulation(Storage(disk_bytes=SIZE), workers=2, policy="round-robin", trace=in_turn(0, 0)).run()
    assert list(run.waits) == pytest.approx([HUB_S + LOAD_S, PEER_S + LOAD_S], abs=0.5)
    assert (run.totals["downloads"], run.totals["peer_copies"]) == (1, 1)


def test_requests_that_pile_up_behind_a_download_start_no_other():
    run = simulation(Storage(disk_bytes=SIZE), workers=4, trace=in_turn(*[0] * 100, gap_s=1.0)).run()
    assert (len(run.waits), run.totals["downloads"]) == (100, 1)


@PLANES
def test_tier_aware_schedulers_wake_models_that_tier_blind_ones_load_again(plane):
    def later_waits_s(*, is_hidden):
        storage = Storage(sleep=SLEEP, weights=weights(5, 2 * GB), is_hidden=is_hidden)
        trace = in_turn(*range(5), *[3, 0, 4, 1, 2, 0, 3, 2, 4, 1], gap_s=10.0)
        return list(simulation(storage, models=5, workers=3, load=6.0, trace=trace, seed=1, **plane).run().waits)[5:]

    assert max(later_waits_s(is_hidden=False)) < 2.0
    assert max(later_waits_s(is_hidden=True)) >= 6.0


@PLANES
def test_every_request_is_served_while_a_worker_restarts(plane):
    storage = Storage(disk_bytes=5 * SIZE, hub_bytes_per_s=4e9, peer_bytes_per_s=16e9, sleep=SLEEP, weights=weights(6, GB))
    traffic = {"arrivals": poisson(3.0), "service": exponential(0.3), "popularity": zipf(6, 1.0), "load": 1.0}
    faults = kill_worker(at_s=2.0, worker=0) + restart_worker(at_s=10.0, worker=0)
    run = simulation(storage, models=6, workers=3, faults=faults, seed=1, **traffic, **plane).run(requests=150)
    assert len(run.waits) == 150
    assert run.totals["wakes"] > 0


@pytest.mark.parametrize(
    ("storage", "settings"),
    [
        (Storage(disk_bytes=0), {}),
        (Storage(hub_bytes_per_s=0.0), {}),
        (Storage(sleep=SLEEP), {"gpus": 0, "host_bytes": None}),
        (Storage(sleep=SLEEP), {"host_bytes": 2 * SLEEP.ram_bytes}),
        (Storage(sleep=SleepMode(64)), {"host_bytes": None}),
        (Storage(disk_bytes=SIZE), {"warm": True}),
    ],
)
def test_invalid_storage_is_rejected(storage, settings):
    with pytest.raises(ValueError, match="storage"):
        simulation(storage, trace=in_turn(0), **settings)


@pytest.mark.parametrize("plane", [{"plane": "central"}, {"plane": "gossip", "gossip_model": "drawn"}], ids=["central", "gossip"])
@pytest.mark.parametrize(("workers", "gpus", "gap_s"), [(3, 1, 0.7), (2, 2, 1.5)])
def test_a_model_that_sleeps_or_is_going_to_is_not_started_on_another_worker(plane, workers, gpus, gap_s):
    rng, models = random.Random(1), 8
    trace = in_turn(*range(models), gap_s=70.0)
    at = 70.0 * models
    for _ in range(200):
        at += rng.expovariate(1 / gap_s)
        trace.append(Ask(at, rng.randrange(models), 10, 10))
    storage = Storage(sleep=SLEEP)
    run = simulation(storage, models=models, workers=workers, gpus=gpus, load=50.0, trace=trace, seed=1, **plane).run()
    assert run.totals["loads"] - run.totals["wakes"] == models
