"""The ablation's cases and statistics."""

import math

import pytest
from tournament.ablation import KINDS, NOISY, QUIET, TENANTS, TRACES, random_cases, relative_change

from roost.scheduler.tuning.rules import RULES
from roost.sim.trace_files.formats import TraceRow

TRACE = [TraceRow(arrival_s=number**1.5, model="", prompt_tokens=10, output_tokens=1 + number % 7) for number in range(400)]
CASES = {case.kind: case for case in random_cases(len(KINDS), 3, max_requests=200, traces=[TRACE])}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
@pytest.mark.sweep(1)
def test_disabling_the_rules_that_never_fired_changes_nothing(kind):
    default = CASES[kind].score()
    assert CASES[kind].score(frozenset(RULES).difference(default.fired)) == default


def test_disabling_the_rules_that_fired_changes_the_run():
    default = CASES[TENANTS].score()
    assert CASES[TENANTS].score(frozenset(default.fired)).mean_s != default.mean_s


def test_the_noisy_tenant_floods_only_the_middle_of_the_run():
    case = CASES[TENANTS]
    assert {request.tenant for request in case.requests()} == {QUIET, NOISY}
    assert all(1 / 3 <= request.at_s / case.duration_s <= 2 / 3 for request in case.requests() if request.tenant == NOISY)


def test_a_trace_is_scaled_to_the_load_of_its_regime():
    regime, requests = CASES[TRACES].regime, CASES[TRACES].requests()
    assert sum(request.service_s for request in requests) / requests[-1].at_s == pytest.approx(regime.busy * regime.workers * regime.slots)


def test_a_request_limit_that_no_regime_meets_is_rejected():
    with pytest.raises(ValueError, match="max_requests"):
        random_cases(1, 1, max_requests=1)


def test_a_change_is_the_geometric_mean_of_the_ratios():
    assert relative_change([(1.0, 2.0), (3.0, 6.0)], 0.0) == pytest.approx((1.0, 0.0))
    assert relative_change([(1.0, 2.0), (2.0, 1.0)], 0.0) == pytest.approx((0.0, 1.96 * math.log(2.0)))
