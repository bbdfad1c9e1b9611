"""Who gives way when busy models hold every GPU, and another model is asked for."""

from random import Random

import pytest

from roost.cluster.decision import Tenant
from roost.cluster.model_spec import ModelSpec
from roost.sim import Ask, Simulation

GB = 10**9
LOAD_S = 20.0
DRAIN_S = 8.0  # a running request takes up to 5 s
ASKED_AT_S = 100.0
PLANES = ["central", "gossip"]
BUSY, QUIET = Tenant("busy"), Tenant("quiet")


def rush(models, per_s, tenant=None, until_s=165.0):
    """Return requests of 4 s on average, for each of the first `models` alike."""
    rng = Random(1)
    times_s = [step / per_s for step in range(round(until_s * per_s))]
    return [Ask(at_s, rng.randrange(models), service_s=rng.uniform(3.0, 5.0), tenant=tenant) for at_s in times_s]


def play(asks, workers, gpus, plane, load_s=LOAD_S):
    """Give each GPU memory for one model, which has 2 slots. Return the waits by model, and the number of loads."""
    count = 1 + max(ask.model for ask in asks)
    models = [ModelSpec(f"m{at}", "simulated", "published", 60 * GB, max_parallel=2, gpus=1) for at in range(count)]
    hardware = {"workers": workers, "gpus": gpus, "gpu_bytes": 80 * GB, "slots": 2 * gpus, "load": load_s, "warm": False}
    trace = sorted(asks, key=lambda ask: ask.at_s)
    run = Simulation(models=models, trace=trace, service="trace", may_queue=True, plane=plane, **hardware).run()
    log = run.ledger
    assert len(list(log.served())) == len(asks)
    return [[log.ttft_s[at] for at in log.served() if log.model[at] == model] for model in range(count)], run.totals["loads"]


@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.parametrize(("workers", "gpus"), [(1, 4), (4, 1), (2, 1)])
def test_a_spare_replica_gives_way_after_its_running_requests_and_does_not_return_while_the_newcomer_is_in_use(plane, workers, gpus):
    newcomer = [Ask(at_s, 1, service_s=1.0) for at_s in (ASKED_AT_S, ASKED_AT_S + 3 * LOAD_S)]
    overload = rush(1, 0.55 * workers * gpus)
    waits, loads = play([*overload, *newcomer], workers, gpus, plane)
    assert waits[1][0] < LOAD_S + DRAIN_S
    assert waits[1][1] < 1.0
    assert loads == workers * gpus + 1


@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.parametrize(("workers", "gpus"), [(1, 2), (2, 1)])
def test_a_spare_replica_that_is_still_loading_gives_way_at_once(plane, workers, gpus):
    overload = [ask for ask in rush(1, 2.0, until_s=36.0) if ask.at_s >= 25.0]
    waits, loads = play([Ask(0.0, 0, service_s=4.0), *overload, Ask(40.0, 1, service_s=1.0)], workers, gpus, plane)
    assert waits[1][0] < LOAD_S + 2.0
    assert loads == 2


def test_every_sidecar_keeps_the_place_of_a_model_whose_requests_are_rare():
    rare = [Ask(at_s, 1, service_s=1.0) for at_s in (0.0, 80.0, 170.0)]
    overload = [ask for ask in rush(1, 1.2, until_s=160.0) if ask.at_s >= 125.0]
    waits, loads = play([Ask(0.5, 0, service_s=4.0), *rare, *overload], 2, 1, "gossip")
    assert waits[1][2] < 1.0
    assert loads == 2


@pytest.mark.parametrize("plane", PLANES)
def test_a_busy_model_keeps_its_last_replica_from_several_newcomers(plane):
    newcomers = [Ask(ASKED_AT_S, model, service_s=1.0) for model in (1, 2)]
    waits, _ = play([*rush(1, 0.7, until_s=120.0), *newcomers], 2, 1, plane)
    assert min(waits[1] + waits[2]) < LOAD_S + DRAIN_S
    assert max(waits[0][-14:]) < LOAD_S


def test_rarely_used_models_that_just_fit_do_not_keep_a_busy_one_from_the_replica_that_it_needs():
    rare = [Ask(at_s + model, model, service_s=1.0) for model in (1, 2, 3) for at_s in range(0, 120, 20)]
    busy = [ask for ask in rush(1, 0.8, until_s=120.0) if ask.at_s >= 10.0]
    waits, _ = play([*busy, *rare], 4, 1, "central", load_s=1.0)
    assert max(map(max, waits)) < 20.0  # the busy model's wait grows to 47 s on one replica


def test_the_spare_replica_returns_once_the_newcomer_is_no_longer_used():
    _, loads = play([*rush(1, 0.7, until_s=300.0), Ask(ASKED_AT_S, 1, service_s=1.0)], 2, 1, "central")
    assert loads == 4


@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.parametrize(("workers", "gpus"), [(1, 4), (4, 1)])
def test_a_tenant_whose_models_hold_every_gpu_gives_one_to_a_tenant_that_has_none(plane, workers, gpus):
    newcomer = [Ask(at_s, 4, service_s=1.0, tenant=QUIET) for at_s in (ASKED_AT_S, ASKED_AT_S + 2 * LOAD_S)]
    waits, _ = play([*rush(4, 1.4, BUSY, until_s=145.0), *newcomer], workers, gpus, plane)
    assert waits[4][0] < LOAD_S + 2 * DRAIN_S
    if plane == "central" or workers == 1:  # sidecars do not know whose models another worker holds
        assert waits[4][1] < 1.0
