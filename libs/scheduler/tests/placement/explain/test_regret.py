"""Regret: the extra cost of another scheduler's choice. Computing it has no side effects."""

import pytest
from placement_cases import UNEQUAL, Case, timings, worker

from roost.cluster.decision import Decision
from roost.cluster.request import PlacementRequest
from roost.placement.explain.regret import regret_s
from roost.placement.registry import policy_names

REQUEST = PlacementRequest("r", "llama-7b")


def test_a_choice_that_has_to_load_the_model_costs_the_load() -> None:
    holder = worker("holder", "llama-7b", timings=timings(llama_7b=(1.0, 4.0)))
    placer = Case("expected-wait", [holder, worker("other", timings=timings(llama_7b=(1.0, 4.0)))]).placer
    assert placer.preview(REQUEST, 0.0).worker_id == "holder"
    assert regret_s(placer, REQUEST, "holder", "other") == pytest.approx(4.0)
    assert regret_s(placer, REQUEST, "holder", "holder") == 0.0
    assert regret_s(placer, REQUEST, "other", "holder") == 0.0  # theirs is better: there is nothing to regret


@pytest.mark.parametrize("there", [worker("there", "llama-7b", is_draining=True), worker("elsewhere")])
def test_a_worker_that_accepts_no_new_requests_has_no_cost(there: object) -> None:
    placer = Case("expected-wait", [worker("here", "llama-7b"), there]).placer  # type: ignore[list-item]
    assert regret_s(placer, REQUEST, "here", "there") is None


@pytest.mark.parametrize("policy", policy_names())
def test_computing_regret_does_not_affect_decisions(policy: str) -> None:
    def decisions(*, are_priced: bool) -> list[Decision]:
        case, made = Case(policy, UNEQUAL), []
        for number in range(24):
            now = 0.1 * number
            if are_priced:
                for theirs in UNEQUAL:
                    regret_s(case.placer, PlacementRequest("r", "phi-2"), "w0", theirs.node_id)
            made.append(case.decide("phi-2" if number % 3 else "llama-7b", now=now))
        return made

    assert decisions(are_priced=False) == decisions(are_priced=True)
