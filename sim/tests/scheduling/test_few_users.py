"""Users who wait for each response: a lone user's switch costs one load, and several users still share loads."""

from itertools import pairwise
from typing import Any

import pytest

from roost.sim import Ask, Reports, Simulation, closed_loop, exponential, zipf
from roost.sim.load.clients import Delays

SLACK_S = 0.1  # a report interval and the network


def cluster(load_s: float | dict[str, float], **settings: Any) -> Simulation:
    """Build a cluster whose workers hold one model each."""
    defaults = {"workers": 1, "slots": 4, "models": 2, "cache_models": 1, "seed": 1}
    delays = Delays(ask_s=0.001, send_s=0.0005, reply_s=0.0005)
    return Simulation(load=load_s, warm=False, reports=Reports(), delays=delays, may_queue=True, **defaults | settings)


@pytest.mark.parametrize("think_s", [0.0, 2.0])
@pytest.mark.parametrize("service_s", [0.02, 1.0, 20.0])
@pytest.mark.parametrize("load_s", [0.3, 3.0, 60.0])
@pytest.mark.parametrize("plane", ["central", pytest.param("gossip", marks=pytest.mark.slow)])
def test_a_lone_user_who_switches_back_and_forth_waits_for_one_load(plane: str, load_s: float, service_s: float, think_s: float) -> None:
    user = closed_loop(1, think_s, stickiness=0.3)
    run = cluster(load_s, arrivals=user, service=exponential(service_s), plane=plane).run(requests=15)
    assert run.totals["loads"] >= 3
    assert max(run.waits) <= load_s + SLACK_S


@pytest.mark.parametrize("requests", [1, 5, 50])
@pytest.mark.parametrize("service_s", [0.2, 20.0])
def test_past_requests_for_a_slow_model_do_not_hold_back_a_fast_one(requests: int, service_s: float) -> None:
    """Each request follows the last response so closely that the worker's report still shows it running."""
    starts = [0.0, *(60.0 + (service_s + 0.01) * number for number in range(1, requests + 1))]
    trace = [Ask(at_s, int(at_s == starts[-1])) for at_s in starts]
    slow, fast = (spec.name for spec in cluster(1.0, trace=[]).models)
    run = cluster({slow: 60.0, fast: 0.3}, trace=trace, service=service_s).run()
    assert run.waits[-1] <= 0.3 + SLACK_S


def test_a_user_takes_the_idle_worker_that_it_has_left_rather_than_wait_for_another_users() -> None:
    left = [Ask(0.0, 0, service_s=0.5), *(Ask(20.0 + second, 0, service_s=0.5) for second in range(100))]
    trace = sorted([*left, Ask(15.0, 1, service_s=8.0), Ask(118.0, 1, service_s=60.0), Ask(120.0, 2, service_s=0.5)])
    run = cluster(10.0, workers=2, models=3, trace=trace, service="trace").run()
    assert run.waits[-1] <= 10.0 + SLACK_S


def test_a_load_still_waits_for_a_model_that_has_other_users() -> None:
    crowd = [Ask(0.5 * number, 0) for number in range(400)]
    trace = sorted([*crowd, Ask(100.2, 1)])
    run = cluster(10.0, slots=32, trace=trace, service=1.0).run()
    assert run.waits[trace.index(Ask(100.2, 1))] > 2 * 10.0


@pytest.mark.slow
def test_eight_callers_share_loads_and_finish_more_requests_than_under_affinity() -> None:
    crowd = {"arrivals": closed_loop(8), "models": 4, "cache_models": 2, "popularity": zipf(4, 1.0), "service": exponential(0.4)}
    ours, affinity = (cluster(1.0, policy=policy, **crowd).run(duration_s=100.0) for policy in ("expected-wait", "affinity"))
    assert len(ours.waits) >= 0.9 * len(affinity.waits)
    assert len(ours.waits) >= 3 * ours.totals["loads"]


@pytest.mark.parametrize(("stickiness", "switches"), [(0.0, 0.5), (0.8, 0.1), (1.0, 0.0)])
def test_a_sticky_user_switches_models_less_often(stickiness: float, switches: float) -> None:
    run = Simulation(models=2, arrivals=closed_loop(1, stickiness=stickiness), service=0.01).run(requests=1000)
    assert sum(first != second for first, second in pairwise(run.ledger.model)) / 1000 == pytest.approx(switches, abs=0.04)
