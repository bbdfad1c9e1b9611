"""A quiet tenant beside a flood of 3 times the cluster's capacity, in every scheduling mode, in virtual time."""

from functools import cache
from random import Random

import pytest

from roost.cluster.decision import Tenant
from roost.sim import Ask, Reports, Simulation, kill_coordinator

QUIET, FLOOD = Tenant("quiet"), Tenant("flood")
WORKERS, SLOTS, SERVICE_S, LOAD_S = 3, 2, 1.0, 2.0
CAPACITY = WORKERS * SLOTS / SERVICE_S
QUIET_EVERY_S = 2.0  # evenly spaced, so that even with one replica the quiet tenant never exceeds its share of that worker
FLOOD_AT_S, ENDS_S = 10.0, 40.0
FLOODS = {"the same model": [0], "another model": [1], "12 other models": range(1, 13)}


def arrivals(tenant, rate, models, seed, at_s=0.0):
    rng = Random(f"{tenant.name} {seed}")
    while (at_s := at_s + rng.expovariate(rate)) < ENDS_S:
        yield Ask(at_s, rng.choice(models), service_s=SERVICE_S * rng.lognormvariate(-0.125, 0.5), tenant=tenant)


def run(trace, plane, seed, **options):
    options = {"cache_models": 2, "queue_capacity": 256, "models": 13, "warm": False, **options}
    simulation = Simulation(
        workers=WORKERS, slots=SLOTS, load=LOAD_S, trace=trace, service="trace", may_queue=True, reports=Reports(), plane=plane, seed=seed,
        **options,
    )  # fmt: skip
    return list(zip(trace, simulation.run().record().requests, strict=True))


def quiet_p95_s(plane, flooded, seed=1, **options):
    """Return the quiet tenant's p95 wait from the start of the flood. None of its requests may fail."""
    flood = arrivals(FLOOD, 3 * CAPACITY, flooded, seed, FLOOD_AT_S) if flooded else ()
    steady = [Ask(QUIET_EVERY_S * number, 0, service_s=SERVICE_S, tenant=QUIET) for number in range(int(ENDS_S / QUIET_EVERY_S))]
    results = run(sorted([*steady, *flood]), plane, seed, **options)
    quiet = [record for request, record in results if request.tenant == QUIET and request.at_s >= FLOOD_AT_S]
    assert all(record.is_served for record in quiet)
    return sorted(record.wait_s for record in quiet)[int(0.95 * len(quiet))]


@cache
def alone_s(plane):
    return quiet_p95_s(plane, ())


@pytest.mark.parametrize("flood", FLOODS)
@pytest.mark.parametrize("plane", ["central", "gossip", pytest.param("hybrid", marks=[pytest.mark.slow, pytest.mark.theory])])
@pytest.mark.slow
@pytest.mark.sweep(3)
def test_a_quiet_tenants_p95_beside_a_flood_is_within_two_cold_starts_of_its_p95_alone(plane, flood):
    assert quiet_p95_s(plane, FLOODS[flood]) <= alone_s(plane) + 2 * LOAD_S


def test_a_flood_that_fills_every_workers_queue_does_not_lock_a_quiet_tenant_out():
    assert quiet_p95_s("gossip", [0], queue_capacity=8) <= alone_s("gossip") + 2 * LOAD_S


def test_a_quiet_tenant_stays_isolated_when_the_coordinator_dies_before_the_flood():
    assert quiet_p95_s("hybrid", [0], faults=kill_coordinator(5.0)) <= alone_s("hybrid") + 2 * LOAD_S


@pytest.mark.parametrize("plane", ["central", "gossip"])
@pytest.mark.slow
@pytest.mark.sweep(1)
def test_with_memory_for_one_model_a_quiet_tenant_waits_for_a_few_loads_and_not_for_the_backlog(plane):
    """The flood evicts the quiet tenant's model, and leaves a backlog of 60 s."""
    assert quiet_p95_s(plane, FLOODS["12 other models"], cache_models=1) <= 5 * LOAD_S


@pytest.mark.slow
def test_with_sidecars_two_overloading_tenants_get_shares_by_weight():
    heavy = Tenant("heavy", 3.0)
    trace = sorted([*arrivals(heavy, 1.5 * CAPACITY, [0], 1), *arrivals(FLOOD, 1.5 * CAPACITY, [0], 1)])
    served = [request for request, record in run(trace, "gossip", 1, models=1, warm=True) if 5.0 < request.at_s + record.wait_s < ENDS_S]
    share = sum(request.service_s for request in served if request.tenant == heavy) / sum(request.service_s for request in served)
    assert share == pytest.approx(0.75, abs=0.05)
