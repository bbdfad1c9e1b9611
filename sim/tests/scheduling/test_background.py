"""Background work and priorities across models, in virtual time with the real scheduler, workers and client."""

import random
from dataclasses import replace

import pytest

from roost.cluster.decision import Tenant
from roost.cluster.models.replica_bounds import ReplicaBounds
from roost.sim import Ask, Simulation
from roost.sim.workers.models import equal_models

LOAD_S = 3.0
CHAT = 0
planes = pytest.mark.parametrize("plane", ["central", pytest.param("gossip", marks=pytest.mark.slow)])


def simulate(asks, *, models=4, memory=2, workers=1, slots=4, plane="central", load_s=LOAD_S, **more):
    """Return each request with its wait and its end, and the number of loads."""
    asks = sorted(asks, key=lambda ask: ask.at_s)
    simulation = Simulation(
        trace=asks, service="trace", models=models, cache_models=memory, workers=workers, slots=slots, load=load_s, plane=plane,
        warm=False, may_queue=True, **more,
    )  # fmt: skip
    run = simulation.run()
    assert len(run.waits) == len(asks), "a request failed"
    ends = [ask.at_s + sojourn for ask, sojourn in zip(asks, run.sojourns, strict=True)]
    return list(zip(asks, run.waits, ends, strict=True)), run.totals["loads"]


def sweep(count, models, *, at_s=1.0, service_s=(5, 20), **fields):
    rng = random.Random(1)
    return [Ask(at_s + number / 1000, rng.choice(models), service_s=rng.uniform(*service_s), **fields) for number in range(count)]


def chats(times, **fields):
    return [Ask(float(at_s), CHAT, service_s=2.0, **fields) for at_s in times]


def chat_waits(results):
    return [wait for ask, wait, _ in results if ask.model == CHAT and not ask.is_background]


@planes
@pytest.mark.parametrize("load_s", [LOAD_S, 60.0])
def test_a_chat_beside_a_sweep_waits_as_it_does_alone(plane, load_s):
    asks = chats([0, *range(61, 400, 20)]) + sweep(50, [1, 2, 3], at_s=62, is_background=True)
    results, loads = simulate(asks, plane=plane, load_s=load_s)
    assert max(chat_waits(results)[1:]) < 0.1
    assert loads == 4
    assert sum(end < 400 for ask, _, end in results if ask.is_background) > 25


@planes
@pytest.mark.parametrize("chat_at_s", [2, 30], ids=["while it loads", "while it runs"])
def test_with_memory_for_one_model_a_chat_waits_for_one_load_and_keeps_it_between_turns(plane, chat_at_s):
    results, _ = simulate(chats(range(chat_at_s, 200, 20)) + sweep(40, [1, 2], is_background=True), memory=1, plane=plane)
    first, *later = chat_waits(results)
    assert first < LOAD_S + 0.5
    assert max(later) < 0.1


@planes
def test_a_chat_takes_a_slot_from_a_sweep_of_its_own_model(plane):
    results, loads = simulate(chats(range(10, 100, 7)) + sweep(60, [CHAT], is_background=True), plane=plane)
    assert max(chat_waits(results)) < 0.1
    assert loads == 1


@planes
def test_a_shuffled_sweep_loads_each_model_once(plane):
    _, loads = simulate(sweep(1000, range(8), service_s=(0.5, 2), is_background=True), models=8, plane=plane)
    assert loads == 8


@pytest.mark.slow
@planes
@pytest.mark.parametrize(("workers", "models"), [(1, 6), (4, 1), (4, 6)])
@pytest.mark.sweep(3)
def test_an_idle_cluster_finishes_a_sweep_about_as_soon_as_in_the_foreground(plane, workers, models):
    def end_s(**fields):
        asks = sweep(400, range(models), service_s=(0.5, 2), **fields)
        return max(end for *_, end in simulate(asks, models=models, memory=1, workers=workers, plane=plane)[0])

    assert end_s(is_background=True) < end_s() * (1.05 if plane == "central" else 1.25)


@pytest.mark.parametrize("every_s", [1, 2], ids=["with a backlog", "without"])
def test_an_endless_sweep_lets_another_model_have_a_turn(every_s):
    endless = [Ask(at_s, 1, service_s=5.0, is_background=True) for at_s in range(0, 1000, every_s)]
    results, _ = simulate([*endless, Ask(10.5, 2, service_s=1.0, is_background=True)], memory=1)
    assert 500 < next(wait for ask, wait, _ in results if ask.model == 2) < 700


@planes
@pytest.mark.parametrize("seed", range(2))
def test_mixed_traffic_all_finishes(plane, seed):
    rng = random.Random(seed)
    asks = [
        Ask(
            rng.uniform(0, 250),
            rng.randrange(6),
            service_s=rng.expovariate(0.3),
            priority=rng.choice([0, 0, 3, 9]),
            is_background=rng.random() < 0.7,
        )
        for _ in range(200)
    ]
    simulate(asks, models=6, workers=rng.randint(1, 3), memory=rng.randint(1, 3), plane=plane, timeout_s=40_000)


@planes
def test_an_urgent_request_waits_for_running_responses_but_not_for_the_queues_of_other_models(plane):
    results, _ = simulate(chats(range(30, 300, 45), priority=9) + sweep(120, [1, 2, 3]), memory=1, plane=plane, timeout_s=5000)
    assert max(chat_waits(results)) <= 20 + 2 * LOAD_S + 1


def test_a_load_finds_a_victim_beside_an_urgent_model_and_one_of_another_tenant():
    first, second = Tenant("first", 1.0), Tenant("second", 1.0)
    asks = [Ask(0.0, 0, service_s=1.0, tenant=first), Ask(0.0, 1, service_s=1.0, priority=3, tenant=second)]
    results, _ = simulate([*asks, Ask(6.0, 2, service_s=1.0, tenant=second)])
    assert results[-1][1] < 4 * LOAD_S


def test_a_steady_stream_of_urgent_requests_does_not_starve_another_model():
    results, _ = simulate([*chats(range(600), priority=9), Ask(10.5, 1, service_s=1.0)], memory=1)
    assert next(wait for ask, wait, _ in results if ask.model == 1) < 200


@pytest.mark.parametrize("fields", [{"is_background": True}, {}], ids=["background", "priority 0"])
def test_min_copies_holds_against_less_urgent_demand(fields):
    chat, *others = equal_models(4, 4)
    kept = replace(chat, copies=ReplicaBounds(1))
    asks = chats([0, 200, 400], priority=9) + sweep(150, [1, 2, 3], at_s=10, **fields)
    results, _ = simulate(asks, models=[kept, *others], timeout_s=5000, slots=8)
    assert max(chat_waits(results)[1:]) < 0.1
