"""Single clusters that the drawn ones seldom or never are."""

import math
from dataclasses import replace

import pytest

from tests.scheduling.fleets import test_rules
from tests.scheduling.fleets.drawn import (
    AGENT,
    CHAT,
    DOCUMENTS,
    ENDLESS,
    PICTURES,
    PROVIDER,
    UPLOAD,
    Caller,
    Machine,
    Mishap,
    Model,
    Scenario,
)
from tests.scheduling.fleets.playing import Fleet

SHORT_AND_COLD = Machine(context_tokens=2048, warm=("a",)), Machine(warm=("b",))


def test_a_guessed_length_loads_no_replica_for_a_prompt_that_fits():
    models = Model("a", token_bytes=6.0, load_s=60.0), Model("b")
    fleet = Fleet(Scenario(1, SHORT_AND_COLD, models, (Caller(DOCUMENTS, "a", 2, 1500, 0.0, 1.0),), timeout_s=20)).play()
    assert all(call.is_answered for call in fleet.calls)
    assert not fleet.loads


def test_a_prompt_that_a_short_replica_rejects_gets_a_longer_one():
    models = Model("a", token_bytes=2.0), Model("b")
    fleet = Fleet(Scenario(1, SHORT_AND_COLD, models, (Caller(DOCUMENTS, "a", 2, 3000, 0.0, 1.0),))).play()
    assert [(call.is_answered, call.worker) for call in fleet.calls] == [(True, 1), (True, 1)]


def test_pictures_do_not_make_the_next_text_look_too_long():
    machines = Machine(context_tokens=8192, warm=("a",)), Machine(warm=("b",))
    callers = Caller(PICTURES, "a", 5, 1500, 0.0, 1.0), Caller(DOCUMENTS, "a", 1, 3000, 0.0, 20.0)
    fleet = Fleet(Scenario(1, machines, (Model("a", load_s=60.0), Model("b")), callers, timeout_s=20)).play()
    assert all(call.is_answered for call in fleet.calls)
    assert not fleet.loads


def test_endless_answers_in_a_row_neither_stop_their_model_nor_starve_a_swap():
    chat, other = Caller(CHAT, "a", 130, 60, 4.0), Caller(CHAT, "b", 1, 60, 0.0, 20.0)
    endless = [Caller(ENDLESS, "a", 1, 60, 0.0, begins_s) for begins_s in (5.0, 300.0, 650.0, 1000.0, 1350.0)]
    fleet = Fleet(Scenario(1, (Machine(warm=("a",)),), (Model("a"), Model("b")), (chat, other, *endless))).play()
    assert max(call.seconds for call in fleet.calls_of(chat) if call.req.arrival_s < 550) < 10
    assert fleet.calls_of(other)[0].seconds < 1100


@pytest.mark.parametrize("plane", ["central", "gossip"])
@pytest.mark.parametrize(("load_s", "extra_s", "loads", "within_s"), [(2.0, math.inf, 2, 120), (60.0, 400.0, 1, 500)])
def test_a_first_start_is_repeated_sooner_for_a_small_model(plane, load_s, extra_s, loads, within_s):
    mishap = Mishap("a", 0.0, extra_s, is_start=True)
    scenario = Scenario(1, (Machine(), Machine()), (Model("a", load_s=load_s),), (Caller(CHAT, "a", 1, 60, 0.0, 1.0),), (mishap,), plane)
    fleet = Fleet(scenario).play()
    assert fleet.calls[0].seconds < within_s
    assert len(fleet.loads) == loads


def test_a_replica_that_is_too_short_for_its_callers_gives_way_before_the_one_that_fits():
    machines = Machine(warm=("a",)), Machine(slowness=3.0, context_tokens=8192, warm=("a",))
    callers = Caller(AGENT, "a", 15, 12_000, 0.3), Caller(CHAT, "b", 8, 60, 3.0, begins_s=4.0)
    fleet = Fleet(Scenario(1, machines, (Model("a", load_s=4.0), Model("b", load_s=3.0)), callers)).play()
    assert [(number, model) for _, number, model in fleet.loads] == [(1, "b")]


def test_workers_of_one_machine_do_not_line_up_loads_that_evict_each_other():
    models = tuple(Model(name, load_s=15.0) for name in "abcd")
    callers = tuple(Caller(CHAT, name, 8, 60, 0.3, begins_s=2.0 * at) for at, name in enumerate("aaaaaabbcd"))
    scenario = Scenario(1, (Machine(slowness=30.0, parallel=4),), models, callers)
    one, three = Fleet(scenario).play(), Fleet(replace(scenario, machines=scenario.machines * 3, shares_ram=True)).play()
    assert len(three.loads) <= 1.25 * len(one.loads)


def test_a_burst_for_a_provider_is_not_refused_for_the_slots_of_a_worker_that_has_yet_to_connect():
    callers = Caller(UPLOAD, "a", 2, 1000, 25.0), Caller(UPLOAD, "a", 60, 1000, 0.0, begins_s=60.0)
    scenario = Scenario(1, (Machine(), Machine()), (Model("a", PROVIDER, 0.01, thinking_s=4.0),), callers, plane="gossip", timeout_s=20)
    assert all(call.is_answered for call in Fleet(scenario).play().calls)


def test_a_slow_first_start_is_not_repeated_in_place_of_a_model_in_use():
    models = Model("a", load_s=5.0), Model("b", load_s=60.0)
    callers = Caller(CHAT, "a", 1, 60, 0.0, 1.0), Caller(CHAT, "b", 12, 60, 30.0)
    scenario = Scenario(1, (Machine(), Machine(warm=("b",))), models, callers, (Mishap("a", 0.0, 180.0, count=2, is_start=True),))
    assert len(Fleet(scenario).play().loads) == 1


@pytest.mark.parametrize(
    ("rule", "seed"),
    [
        pytest.param(test_rules.test_nobody_waits_beside_an_idle_worker, 3001, id="a request out of re-routes leaves a hung load"),
        pytest.param(test_rules.test_another_machine_does_no_harm, 3080, id="a short replica does not end an agent's turn"),
        pytest.param(test_rules.test_one_caller_causes_one_load_at_most, 4270, id="a caller's own overdue request adds no replica"),
        pytest.param(test_rules.test_nobody_waits_beside_an_idle_worker, 4336, id="a request that cannot move hides no others"),
    ],
)
def test_a_rare_seed(rule, seed):
    rule(seed)


BOX = Machine(spaces=4, parallel=4, cards=(1, 1, 1, 1))


@pytest.mark.parametrize("plane", ["central", "gossip"])
def test_a_minimum_spreads_over_workers_and_then_over_their_gpus(plane):
    chat = Caller(CHAT, "a", 1, 60, 0.0, begins_s=60.0)
    fleet = Fleet(Scenario(0, (BOX, BOX), (Model("a", min_copies=5),), (chat,), plane=plane)).play()
    assert sorted(len(each.core.cache.replicas("a")) for each in fleet.workers) == [2, 3]
    assert len(fleet.loads) == 5


def test_a_maximum_counts_the_replicas_of_one_worker():
    callers = tuple(Caller(AGENT, "a", 10, 9000, 0.0) for _ in range(24))
    assert len(Fleet(Scenario(0, (BOX,), (Model("a"),), callers)).play().loads) == 4
    assert len(Fleet(Scenario(0, (BOX,), (Model("a", max_copies=2),), callers)).play().loads) == 2


def test_a_hung_start_gets_a_second_attempt_on_another_gpu():
    callers = Caller(CHAT, "a", 1, 60, 0.0), Caller(CHAT, "a", 1, 60, 0.0, begins_s=51.0)
    fleet = Fleet(Scenario(0, (BOX,), (Model("a"),), callers, (Mishap("a", 50.0, math.inf, is_start=True),))).play()
    assert fleet.calls[-1].is_answered
    assert fleet.calls[-1].seconds < 30.0
