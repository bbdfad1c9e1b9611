"""Agents that loop on more models than fit: a task costs about one load, in both planes, and turns are bounded."""

from statistics import fmean

import pytest

from roost.scheduler.tuning.values import DEFAULT_TUNING, Tuning
from roost.sim import Delays, Reports, Simulation, agent_loop, lognormal

LOAD_S, STEP_S, SLACK_S = 4.0, 1.0, 0.5
TOOL = lognormal(0.3, 0.5)
PLANES = ["central", pytest.param("gossip", marks=pytest.mark.slow)]
WITHOUT_TURNS = Tuning(disabled_rules=frozenset({"agent-turn"}))


def cluster(agents, *, workers=1, load=LOAD_S, plane="central", tuning=DEFAULT_TUNING, **loop):
    """Build workers that hold one model each, and agents with a model each."""
    arrivals = agent_loop(agents, **{"steps": 8, "tool": TOOL, "pause": 10.0, "ramp_s": agents} | loop)
    network = {"reports": Reports(), "delays": Delays(0.001, 0.0005, 0.0005), "may_queue": True, "plane": plane}
    hardware = {"workers": workers, "slots": 4, "models": agents, "cache_models": 1, "warm": False, "load": load}
    return Simulation(arrivals=arrivals, service=STEP_S, tuning=tuning, **hardware, **network)


def loads_per_task(run):
    return run.totals["loads"] / len(run.task_times)


@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.parametrize(("workers", "agents"), [(1, 2), (1, 4), (3, 7)])
def test_a_task_costs_one_load(plane, workers, agents):
    assert loads_per_task(cluster(agents, workers=workers, plane=plane).run(duration_s=60.0)) <= 1.1


def test_without_the_rule_a_task_takes_twice_as_long():
    held, swapped = (cluster(3, tuning=tuning).run(duration_s=60.0) for tuning in (DEFAULT_TUNING, WITHOUT_TURNS))
    assert fmean(swapped.task_times) > 2 * fmean(held.task_times)


@pytest.mark.parametrize("plane", PLANES)
def test_agents_that_write_their_tool_calls_as_text_are_learned(plane):
    assert loads_per_task(cluster(3, calls_tools=False, plane=plane).run(duration_s=200.0)) < 2.0


@pytest.mark.slow
@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.parametrize("calls_tools", [True, False])
@pytest.mark.parametrize("agents", [2, 3])
@pytest.mark.sweep(4)
def test_an_endless_loop_keeps_each_other_model_waiting_for_one_turn(plane, calls_tools, agents):
    run = cluster(agents, steps=45, calls_tools=calls_tools, plane=plane).run(duration_s=5.0)
    turn_s = LOAD_S + DEFAULT_TUNING.turn_loads * LOAD_S + STEP_S
    assert 0.7 * turn_s < max(run.waits) <= (agents - 1) * (turn_s + SLACK_S) + LOAD_S


@pytest.mark.slow
def test_a_slow_model_is_not_overtaken_for_ever_by_the_shorter_turns_of_fast_ones():
    names = [spec.name for spec in cluster(3).models]
    run = cluster(3, steps=150, load=dict(zip(names, (1.0, 1.0, 10.0), strict=True))).run(duration_s=5.0)
    assert max(run.waits) <= 3 * (5 * 10.0 + STEP_S)


def test_slow_tools_soon_hold_nothing():
    held, swapped = (cluster(3, steps=20, tool=20.0, tuning=tuning).run(duration_s=5.0) for tuning in (DEFAULT_TUNING, WITHOUT_TURNS))
    assert fmean(held.task_times) <= 1.05 * fmean(swapped.task_times)


@pytest.mark.slow
def test_the_default_agents_have_tracelabs_figures():
    run = Simulation(arrivals=agent_loop(20), slots=20, service=0.0).run(duration_s=5_000.0)
    assert len(run.waits) / len(run.task_times) == pytest.approx(8.0, rel=0.1)
