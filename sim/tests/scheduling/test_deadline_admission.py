"""Under overload, requests that are admitted finish by their deadline; without overload, deadlines reject nothing."""

import random

import pytest

from roost.sim import Ask, Reports, Simulation

PLANES = ["central", "gossip", "hybrid"]
SLOTS = 12
TIMEOUT_S = 10.0
TOKEN_S = 0.015


def trace_at(load, lengths, seconds, seed=1):
    rng, at_s, trace = random.Random(seed), 0.0, []
    while (at_s := at_s + rng.expovariate(load * SLOTS / (TOKEN_S * sum(lengths) / len(lengths)))) < seconds:
        trace.append(request(at_s, rng.choice(lengths)))
    return trace


def request(at_s, tokens):
    return Ask(at_s, 0, output_tokens=tokens, service_s=tokens * TOKEN_S)


def run(trace, plane, timeout_s=TIMEOUT_S, **settings):
    settings = {"workers": 3, "slots": 4, **settings}
    simulation = Simulation(trace=trace, service="trace", plane=plane, may_queue=True, reports=Reports(), timeout_s=timeout_s, **settings)
    return simulation.run().record().requests


@pytest.mark.parametrize("plane", ["central", "gossip", pytest.param("hybrid", marks=[pytest.mark.slow, pytest.mark.theory])])
@pytest.mark.parametrize("lengths", [[120], range(20, 300)], ids=["equal", "mixed"])
def test_at_twice_the_capacity_admitted_requests_finish_and_most_others_are_rejected_at_once(plane, lengths):
    trace = trace_at(2.0, lengths, 50.0)
    requests = run(trace, plane)
    spans = [(each.arrival_s + each.wait_s, each.arrival_s + each.sojourn_s) for each in requests if each.is_served]
    unserved_s = [each.sojourn_s for each in requests if not each.is_served]
    cut = sum(seconds > TIMEOUT_S - 0.01 for seconds in unserved_s)
    assert sum(max(0.0, min(end, 50.0) - max(start, 10.0)) for start, end in spans) >= 0.9 * SLOTS * 40.0
    assert cut < 0.02 * (len(spans) + cut)
    assert sum(seconds < 1.0 for seconds in unserved_s) > 0.75 * len(unserved_s)


@pytest.mark.slow
@pytest.mark.parametrize("plane", PLANES)
def test_below_capacity_every_request_is_served(plane):
    assert all(each.is_served for each in run(trace_at(0.8, range(20, 300), 40.0), plane))


@pytest.mark.parametrize("plane", PLANES)
def test_a_burst_of_short_requests_is_served_although_the_models_usual_responses_are_long(plane):
    usual, burst = [request(n / 2, 260) for n in range(60)], [request(40.0 + n / 1000, 2) for n in range(100)]
    assert all(each.is_served for each in run(usual + burst, plane))


def test_a_burst_that_needs_more_replicas_is_served_by_loading_them():
    usual, burst = [request(2.0 * n, 60) for n in range(12)], [request(30.0 + n / 1000, 60) for n in range(70)]
    assert all(each.is_served for each in run(usual + burst, "central", warm=False, load=0.5))


@pytest.mark.parametrize("plane", PLANES)
def test_a_model_that_loads_for_longer_than_the_deadline_is_loaded_for_the_retry(plane):
    first, retry = run([request(1.0, 10), request(70.0, 10)], plane, warm=False, load=60.0)
    assert (first.is_served, retry.is_served) == (False, True)
    assert first.sojourn_s < 1.0


def test_a_timeout_of_an_hour_rejects_nothing():
    assert all(each.is_served for each in run(trace_at(2.0, [120], 15.0), "central", timeout_s=3600.0))
