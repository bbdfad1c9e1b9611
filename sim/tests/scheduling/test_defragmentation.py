"""Defragmentation: 2 small models each hold half of a worker's memory, and a request needs a whole worker, so one worker is freed."""

import pytest

from roost.cluster.catalogue import ModelSpec
from roost.scheduler.plans.registry import DEFAULT_PLANS
from roost.sim import Ask, Delays, Reports, Simulation
from roost.sim.records import RequestRecord

RESPONSE_S, LOAD_S, REQUESTED_AT_S = 20.0, 1.0, 3.0
UNIT = 1_000_000_000
SMALL, OTHER, BIG = range(3)
SIZES = {"a": UNIT, "b": UNIT, "big": 2 * UNIT}
MODELS = tuple(ModelSpec(name, "simulated", "published", size_bytes=size, max_parallel=4) for name, size in SIZES.items())


def simulate(*plans: str) -> list[RequestRecord]:
    trace = [Ask(0.5, SMALL), Ask(0.6, OTHER), Ask(REQUESTED_AT_S, BIG)]
    simulation = Simulation(
        workers=2, slots=4, trace=trace, service=RESPONSE_S, load=LOAD_S, models=MODELS, memory_bytes=2 * UNIT, warm=False,
        may_queue=True, delays=Delays(ask_s=0.001, send_s=0.0005, reply_s=0.0005), plane="central",
        plans=(*DEFAULT_PLANS, *plans), reports=Reports(), seed=5,
    )  # fmt: skip
    for machine, model in zip(simulation.machines, (SMALL, OTHER), strict=True):
        simulation.agenda.at(0.01, machine.preload, simulation.ledger.models[model])
    return list(simulation.run().ledger.records())


def test_a_model_that_fits_nowhere_waits_for_two_loads_and_not_for_the_longest_response() -> None:
    *moved, big = simulate("defragment")
    assert big.ttft_s == pytest.approx(2 * LOAD_S, abs=1.5)
    assert sum(record.attempts for record in moved) == len(moved) + 1  # one of them resumed elsewhere
    assert max(record.sojourn_s for record in moved) < RESPONSE_S + 2 * LOAD_S


def test_without_the_plan_it_waits_for_a_response_to_end() -> None:
    assert simulate()[-1].ttft_s > RESPONSE_S / 2
