"""Long responses hold all memory when a request for an absent model arrives: streams migrate and lose nothing."""

import pytest

from roost.sim import Ask, Delays, Reports, Simulation
from roost.sim.records import RequestRecord

RESPONSE_S, LOAD_S = 20.0, 1.0
POPULAR, ABSENT = 0, 1


def simulate(*, slots: int = 4) -> list[RequestRecord]:
    """Run 2 single-model workers that both hold the popular model: 3 long responses, then 1 request for the other model."""
    trace = [Ask(0.5, POPULAR), Ask(0.6, POPULAR), Ask(3.0, POPULAR), Ask(5.0, ABSENT)]
    simulation = Simulation(
        workers=2, slots=slots, trace=trace, service=RESPONSE_S, load=LOAD_S, models=2, cache_models=1, warm=False, may_queue=True,
        delays=Delays(ask_s=0.001, send_s=0.0005, reply_s=0.0005), plane="central", reports=Reports(), seed=5,
    )  # fmt: skip
    for machine in simulation.machines:
        simulation.agenda.at(0.01, machine.preload, simulation.ledger.models[POPULAR])
    return list(simulation.run().ledger.records())


def test_an_absent_model_is_loaded_immediately_and_migrated_streams_pause_briefly() -> None:
    *moved, absent = simulate()
    assert absent.action == "MIGRATE"
    assert absent.ttft_s == pytest.approx(LOAD_S, abs=0.05)
    assert sum(record.attempts for record in moved) == len(moved) + 1  # one of them resumed elsewhere
    assert max(record.sojourn_s for record in moved) < RESPONSE_S + 2 * LOAD_S


def test_without_slots_for_the_streams_elsewhere_the_absent_model_waits() -> None:
    *_, absent = simulate(slots=2)
    assert absent.action == "COLD_START"
    assert absent.ttft_s > RESPONSE_S / 2
