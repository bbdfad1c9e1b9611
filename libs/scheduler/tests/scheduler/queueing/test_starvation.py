"""The starvation deadline of a queue that waits for a load."""

import math

import pytest
from placement_cases import GB, Case, timings, worker

from roost.scheduler.queueing.starvation import StarvationDeadlines, deadline_s
from roost.scheduler.tuning.values import DEFAULT_TUNING

MEASURED = timings(llama_7b=(0.1, 2.0), phi_2=(0.1, 2.0))


@pytest.mark.parametrize(
    ("load_s", "service_s", "slots", "oversubscription", "expected_s"),
    [
        (0.1, 0.01, 1, 1.0, DEFAULT_TUNING.starvation_min_s),
        (3.0, 0.05, 1, 0.5, 6.0),
        (3.0, 0.05, 1, 2.0, 2.0 * (4.5 + 0.05)),
        (1.0, 3.0, 4, 16 / 12, 16 / 12 * (1.5 + 3.0 * (1 + math.log(4)))),
    ],
    ids=["at least the minimum", "two loads where the models fit", "twice as many models as fit", "what runs must end first"],
)
def test_the_starvation_deadline_is_one_fair_cycle(
    load_s: float, service_s: float, slots: int, oversubscription: float, expected_s: float
) -> None:
    assert deadline_s(load_s, service_s, slots, oversubscription, stretches_to_s=0.0) == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("oversubscription", "stretches_to_s", "expected_s"),
    [(1.0, 30.0, 2.0), (1.5, 30.0, 2 * 3.0), (2.0, 30.0, 3 * 4.0), (5.0, math.inf, 3 * 10.0), (5.0, 15.0, 15.0), (10.0, 15.0, 20.0)],
    ids=["just fit", "half as many more", "twice as many", "three at most", "due long before the timeout", "one at least"],
)
def test_the_deadline_grows_as_models_outnumber_the_memory(oversubscription: float, stretches_to_s: float, expected_s: float) -> None:
    assert deadline_s(1.0, 0.5, 1, oversubscription, stretches_to_s) == pytest.approx(expected_s)


def test_waiting_models_count_and_replicated_models_count_once() -> None:
    full = {"memory_capacity_bytes": 10 * GB, "memory_used_bytes": 10 * GB, "timings": MEASURED, "slots": 1}
    case = Case("expected-wait", [worker("w1", "llama-7b", "phi-2", **full), worker("w2", "llama-7b", "phi-2", **full)])
    one_turn_s = 1.5 * 2.0 + 0.1
    assert StarvationDeadlines(case.placer.fleet, case.placer.estimates).deadline_s("llama-7b", 0, 30.0, 1.0) == pytest.approx(4.0), (
        "two models in four spaces"
    )
    assert StarvationDeadlines(case.placer.fleet, case.placer.estimates).deadline_s("llama-7b", 6, 30.0, 1.0) == pytest.approx(
        8 / 4 * one_turn_s
    )


@pytest.mark.parametrize(
    ("queued_models", "cycles"), [(["phi-2"], 1.0), (["a", "b", "c"], DEFAULT_TUNING.starvation_max_cycles)], ids=["all fit", "too many"]
)
def test_queues_for_slots_do_not_extend_the_deadline_if_all_models_fit(queued_models: list[str], cycles: float) -> None:
    full = {"memory_capacity_bytes": 10 * GB, "memory_used_bytes": 10 * GB, "timings": MEASURED, "slots": 1}
    placer = Case("expected-wait", [worker("w1", "llama-7b", "phi-2", **full)]).placer
    for model in queued_models:
        placer.demand.add_queued(model)
    assert StarvationDeadlines(placer.fleet, placer.estimates).deadline_s("llama-7b", 2, math.inf, 1.0) == pytest.approx(
        cycles * 2 * (1.5 * 2.0 + 0.1)
    )
