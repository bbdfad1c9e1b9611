"""What simulated servers pay to sleep and wake, and what the scheduler makes of that."""

import random
from dataclasses import replace

import pytest

from roost.sim import Ask, BatchingServer, Physics, Simulation, SleepMode, Storage, equal_models
from roost.sim.event_queue import EventQueue
from roost.sim.workers.machine import SimMachine

GB = 10**9
SIZE, WEIGHTS, START_S = 20 * GB, 16 * GB, 50.0
PHYSICS = Physics()
RAM_S, DISK_S = WEIGHTS / PHYSICS.ram_bytes_per_s, WEIGHTS / PHYSICS.disk_bytes_per_s


def run(trace, mode, models, **settings):
    specs = equal_models(models, 4, SIZE)
    storage = Storage(sleep=mode, weights={spec.name: WEIGHTS for spec in specs})
    common = {"slots": 4, "gpus": 1, "load": START_S, "service": 1.0, "may_queue": True}
    return Simulation(**common | settings, models=specs, storage=storage, trace=trace).run()


def in_turn(*models, gap_s=100.0):
    return [Ask(1.0 + number * gap_s, model, 10, 10) for number, model in enumerate(models)]


def starts(done):
    return done.totals["loads"] - done.totals["wakes"]


def test_a_start_takes_the_time_of_the_physics_by_default():
    assert run(in_turn(0), SleepMode(400 * GB), 1, load=None).waits[0] == pytest.approx(PHYSICS.load_s(WEIGHTS), abs=0.1)


def test_a_sleeper_wakes_from_the_page_cache_or_else_from_the_disk():
    trace = in_turn(0, 1, 2, 3, 0)
    assert run(trace, SleepMode(400 * GB), 4).waits[-1] == pytest.approx(PHYSICS.sleep_s + RAM_S, abs=PHYSICS.unpark_s + PHYSICS.park_s)
    assert run(trace, SleepMode(50 * GB), 4).waits[-1] == pytest.approx(DISK_S, abs=PHYSICS.unpark_s + PHYSICS.park_s + 0.2)


def test_a_servers_own_sleep_keeps_its_ram_so_that_fewer_can_sleep():
    trace, mode = in_turn(*[0, 1, 2, 3] * 2), SleepMode(100 * GB)
    assert starts(run(trace, mode, 4)) == 4
    assert starts(run(trace, replace(mode, writes_weights=False), 4)) > 4


def test_without_parking_the_sleepers_residues_fill_a_gpu():
    trace, mode = in_turn(*[0, 1, 2, 3] * 2), SleepMode(400 * GB)
    assert starts(run(trace, mode, 4)) == 4
    assert starts(run(trace, replace(mode, parks=False), 4)) > 4


def test_wakes_from_the_disk_share_it():
    events, woken_at = EventQueue(), []
    machine = SimMachine(SleepMode(PHYSICS.system_bytes), events)
    servers = [machine.start(WEIGHTS) for _ in range(3)]
    for server in servers:
        machine.sleep(server, lambda: None)
    events.run_until(100.0)
    began_at = events.now
    for server in servers:
        machine.wake(server, lambda: woken_at.append(events.now - began_at))
    events.run_until(200.0)
    assert woken_at == pytest.approx([3 * DISK_S] * 3)


def test_a_sleep_discards_the_prefix_cache():
    def first_token_s(*models):
        asks = [Ask(1.0 + 100 * number, model, 20_000, 10, conversation=1 + model) for number, model in enumerate(models)]
        done = run(asks, SleepMode(400 * GB), 2, service=None, server=BatchingServer())
        return done.ledger.ttft_s[len(asks) - 1] - done.waits[-1]

    assert first_token_s(0, 0) < first_token_s(0, 1, 0) / 5


@pytest.mark.parametrize(("workers", "gpus"), [(4, 1), (1, 4)])
@pytest.mark.parametrize("seed", [1, 2])
def test_models_that_arrive_during_each_others_starts_cause_no_storm_of_starts(workers, gpus, seed):
    rng, models = random.Random(seed), 16
    times = sorted(rng.uniform(0, 900) for _ in range(600))
    trace = [Ask(at_s, rng.randrange(min(models, 4 + int(at_s / 25))), 10, 10) for at_s in times]
    done = run(trace, SleepMode(gpus * 150 * GB), models, workers=workers, gpus=gpus, slots=4 * gpus, seed=seed)
    assert starts(done) <= 1.25 * models
    assert max(list(done.waits)[-150:]) < START_S / 2
