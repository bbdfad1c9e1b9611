"""Tenants that share a cluster, in virtual time: shares by weight, and a quiet one beside one that floods."""

from collections.abc import Iterator
from random import Random
from statistics import median
from typing import NamedTuple

import pytest

from roost.cluster.decision import Tenant
from roost.sim.planes.report_links import Reports
from roost.sim.run import Run
from roost.sim.simulation import Simulation
from roost.sim.workload import Ask

HEAVY, LIGHT = Tenant("heavy", 3.0), Tenant("light", 1.0)
LASTS_S = 30.0
CAPACITY = 32.0  # requests a second: 4 workers of 4 slots, and half a second each


def arrivals(tenant: Tenant, rate: float, seed: int, *, model: int = 0, lasts_s: float = LASTS_S) -> Iterator[Ask]:
    rng, at_s = Random(seed), 0.0
    while (at_s := at_s + rng.expovariate(rate)) < lasts_s:
        yield Ask(at_s, model, service_s=0.5 * rng.lognormvariate(-0.125, 0.5), tenant=tenant)


def run(trace: list[Ask]) -> Run:
    return Simulation(workers=4, slots=4, trace=trace, service="trace", may_queue=True, reports=Reports()).run()


def sojourns(trace: list[Ask], of: Tenant) -> list[float]:
    """Seconds from arrival to end, shortest first."""
    ledger = run(trace).ledger
    assert all(code <= 2 for code in ledger.result), "no request is rejected"
    return sorted(ledger.sojourn_s[number] for number, request in enumerate(trace) if request.tenant == of)


def test_two_overloading_tenants_get_shares_by_weight() -> None:
    trace = sorted([*arrivals(HEAVY, 0.95 * CAPACITY, seed=1), *arrivals(LIGHT, 0.95 * CAPACITY, seed=2)])
    ledger, served_s = run(trace).ledger, {HEAVY: 0.0, LIGHT: 0.0}
    for number, request in enumerate(trace):
        if 5.0 < request.at_s + ledger.sojourn_s[number] < LASTS_S and request.tenant is not None:
            served_s[request.tenant] += request.service_s
    assert served_s[HEAVY] / sum(served_s.values()) == pytest.approx(0.75, abs=0.05)


@pytest.mark.slow
@pytest.mark.theory
@pytest.mark.parametrize(("quiet", "noisy"), [(HEAVY, LIGHT), (LIGHT, HEAVY)], ids=["of more weight", "of less weight"])
@pytest.mark.sweep(0)
def test_a_tenant_within_its_share_is_barely_affected_by_a_flooding_one(quiet: Tenant, noisy: Tenant) -> None:
    alone: list[float] = []
    beside: list[float] = []
    for seed in (5, 7, 9, 11):  # of one run the longest percent is a request or two
        own = list(arrivals(quiet, 0.5 * CAPACITY * quiet.weight / 4, seed))
        alone += sojourns(own, quiet)
        beside += sojourns(sorted([*own, *arrivals(noisy, 1.25 * CAPACITY, seed + 1)]), quiet)
    last = int(0.99 * len(alone))
    assert sorted(beside)[last] <= 1.3 * sorted(alone)[last]


@pytest.mark.parametrize("own_model", [False, True], ids=["one model", "a model each, and memory for one"])
def test_an_endless_flood_does_not_affect_other_tenants(own_model: bool) -> None:  # noqa: FBT001
    """It neither spills into the workers' queues after the maximum wait, nor evicts the other tenants' model."""
    quiet = list(arrivals(HEAVY, 3.0, seed=5, lasts_s=50.0))
    trace = sorted([*quiet, *arrivals(LIGHT, 12.0, seed=6, model=int(own_model), lasts_s=50.0)])  # 2 workers of 2 slots: 8 a second
    simulation = Simulation(
        workers=2, slots=2, models=2, cache_models=1 if own_model else 2, load=1.0, trace=trace, service="trace", may_queue=True,
        reports=Reports(), timeout_s=200.0,
    )  # fmt: skip
    run = simulation.run()
    late = [run.ledger.sojourn_s[number] for number, request in enumerate(trace) if request.tenant == HEAVY and request.at_s > 20.0]
    assert max(late) < 4.0
    assert run.totals["loads"] <= 4


@pytest.mark.parametrize(
    ("workers", "spaces", "quiet_model"),
    [
        pytest.param(1, 2, 0, id="one worker"),
        pytest.param(2, 2, 0, id="memory for both models"),
        pytest.param(2, 2, 1, id="both want the model that is loaded"),
        pytest.param(2, 1, 0, id="memory for one model each"),
    ],
)
def test_a_burst_for_an_absent_model_does_not_affect_other_tenants(workers: int, spaces: int, quiet_model: int) -> None:
    """The burst is 25 s of work for 4 slots, and a load takes 3 s. It neither fills the loading worker's queue nor evicts their model."""
    quiet = [request._replace(model=quiet_model * (request.at_s > 20.5)) for request in arrivals(HEAVY, 1.0, seed=5, lasts_s=50.0)]
    trace = sorted([*quiet, *(Ask(20.0 + 0.002 * number, 1, service_s=0.5, tenant=LIGHT) for number in range(200))])
    simulation = Simulation(
        workers=workers, slots=4 // workers, models=2, cache_models=spaces, load=3.0, warm=False, trace=trace, service="trace",
        may_queue=True, reports=Reports(), timeout_s=200.0,
    )  # fmt: skip
    ledger = simulation.run().ledger
    waits_s = [
        ledger.sojourn_s[number] - request.service_s
        for number, request in enumerate(trace)
        if request.tenant == HEAVY and request.at_s > 20.0
    ]
    assert max(waits_s) < 2.5 + 3.0 * quiet_model


def test_a_burst_for_an_absent_model_gets_the_free_memory() -> None:
    """The burst arrives all at once, before the scheduler knows which other catalogue models will be requested."""
    trace = sorted([*arrivals(HEAVY, 1.0, seed=5), *(Ask(10.0, 1, service_s=0.25, tenant=LIGHT) for _ in range(200))])
    simulation = Simulation(
        workers=2, slots=2, models=13, cache_models=2, load=2.0, warm=False, trace=trace, service="trace", may_queue=True,
        reports=Reports(),
    )  # fmt: skip
    ledger = simulation.run().ledger
    assert max(ledger.sojourn_s[number] for number, request in enumerate(trace) if request.tenant == LIGHT) < 20.0, "one worker needs 27 s"


class Neighbours(NamedTuple):
    """A quiet tenant that uses 15% of the slot time, and from second 30 a noisy one with 30 s of work, `at_once` or gradually."""

    workers: int
    slots: int
    spaces: int
    service_s: float
    load_s: float
    quiet_models: int
    noisy_models: int
    at_once: bool = True

    def longest_wait(self, seed: int) -> float:
        """Return the quiet tenant's longest wait, in units of 1 load plus 2 responses."""
        rng, capacity, at_s = Random(seed), self.workers * self.slots / self.service_s, 30.0
        trace = [
            request._replace(model=rng.randrange(self.quiet_models))
            for request in arrivals(Tenant("quiet"), 0.15 * capacity, seed, lasts_s=80.0)
        ]
        for _ in range(min(900, int(30.0 * capacity))):
            at_s += 0.002 if self.at_once else rng.expovariate(1.3 * capacity)
            trace.append(Ask(at_s, self.quiet_models + rng.randrange(self.noisy_models), tenant=LIGHT))
        trace = sorted(request._replace(service_s=self.service_s * rng.lognormvariate(-0.125, 0.5)) for request in trace)
        simulation = Simulation(
            workers=self.workers, slots=self.slots, models=self.quiet_models + self.noisy_models, cache_models=self.spaces,
            load=self.load_s, warm=False, trace=trace, service="trace", may_queue=True, reports=Reports(), timeout_s=300.0, seed=seed,
        )  # fmt: skip
        ledger = simulation.run().ledger
        assert all(code <= 2 for code in ledger.result), "no request is rejected"
        waits_s = [
            ledger.sojourn_s[at] - request.service_s for at, request in enumerate(trace) if request.tenant != LIGHT and request.at_s >= 30.0
        ]
        return max(waits_s) / (self.load_s + 2 * self.service_s)


@pytest.mark.parametrize(
    "neighbours",
    [
        pytest.param(Neighbours(2, 4, 1, 0.2, 0.5, 1, 12), id="12 per-model queues reach their starvation deadline"),
        pytest.param(Neighbours(3, 2, 2, 0.2, 0.5, 2, 12), id="their batches keep the queues long"),
        pytest.param(Neighbours(3, 2, 3, 0.2, 0.5, 3, 1), id="all workers have the noisy one's model"),
    ],
)
@pytest.mark.slow
@pytest.mark.sweep(1)
def test_a_quiet_tenant_waits_for_a_few_loads_and_not_for_anothers_burst(neighbours: Neighbours) -> None:
    assert neighbours.longest_wait(seed=1) < 5.0


@pytest.mark.slow
@pytest.mark.theory
@pytest.mark.sweep(0)
def test_a_quiet_tenant_is_also_isolated_in_random_clusters() -> None:
    pick, longest = Random(2612).choice, []
    for seed in range(8):
        workers, spaces = pick([2, 3, 5, 8]), pick([1, 2, 3])
        models = max(1, workers * spaces // pick([3, 4, 8])), pick([1, 1, 3, 12])
        neighbours = Neighbours(workers, pick([1, 2, 4]), spaces, pick([0.2, 1.0]), pick([0.5, 2.0, 6.0]), *models, pick([True, False]))
        longest.append(neighbours.longest_wait(seed))
    print(f"median {median(longest):.2f}, longest {max(longest):.2f}, beyond 4: {sum(each > 4.0 for each in longest)}")
    assert median(longest) < 1.25
    assert max(longest) < 10.0
