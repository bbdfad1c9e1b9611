"""Agents on batching servers, whose slots never run out: replicas and conversations follow the work."""

from collections import Counter
from random import Random
from statistics import fmean

import pytest

from roost.sim import BatchingServer, PrefixTrace, Reports, Simulation
from roost.sim.prefix_trace import TracedRequest
from roost.sim.prefixes import BlockIds
from roost.sim.workers.models import named_models

LOAD_S = 60.0
BLOCK_TOKENS = 512
PLANES = ("central", pytest.param("gossip", marks=pytest.mark.slow))


def agents(count, models=("a",)):
    """Conversations that grow from 40,000 to 100,000 tokens."""
    rng = Random(1)
    conversations = []
    for number in range(40):
        turns = []
        for tokens in range(rng.randrange(40_000, 60_000), 100_000, 1500):
            blocks = BlockIds((range(tokens // BLOCK_TOKENS),), BLOCK_TOKENS).scoped(str(number))
            turns.append(TracedRequest(models[number % len(models)], tokens, 300, blocks, pause_s=rng.uniform(1, 10)))
        conversations.append(turns)
    return PrefixTrace(conversations=conversations, agents=count)


def run(trace, workers, duration_s=900, **settings):
    simulation = Simulation(workers=workers, trace=trace, load=LOAD_S, may_queue=True, reports=Reports(), **settings)
    return simulation.run(duration_s=duration_s)


def late(result, from_s=5 * LOAD_S):
    return [number for number in result.ledger.served() if result.ledger.arrival_s[number] >= from_s]


def step_s(result):
    return fmean(result.ledger.sojourn_s[number] for number in late(result))


@pytest.mark.slow
@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.sweep(1)
def test_an_empty_cluster_spreads_the_model_and_keeps_conversations_in_their_caches(plane):
    empty, loaded = (run(agents(12), 4, warm=warm, plane=plane) for warm in (False, True))
    served = Counter(empty.ledger.worker[number] for number in late(empty))
    assert len(served) == 4
    assert min(served.values()) > 0.15 * served.total()
    assert step_s(empty) < 1.25 * step_s(loaded)
    assert loaded.totals["computed_over_perfect"] < 1.5
    assert step_s(loaded) < 0.6 * step_s(run(agents(12), 4, policy="round-robin"))


@pytest.mark.parametrize("plane", PLANES)
def test_one_agent_loads_one_replica(plane):
    assert run(agents(1), 4, warm=False, plane=plane).totals["loads"] == 1


@pytest.mark.slow
def test_a_fast_worker_gets_its_share():
    result = run(agents(6), 2, server=[BatchingServer(slowness=3.0), BatchingServer()])
    served = Counter(result.ledger.worker[number] for number in late(result))
    assert served[1] > 2 * served[0] > 0


@pytest.mark.slow
@pytest.mark.parametrize("plane", PLANES)
@pytest.mark.sweep(1)
def test_machines_follow_the_demand_of_several_models_and_then_stay(plane):
    trace = agents(16, models=("a", "a", "a", "b"))
    result = run(trace, 6, duration_s=1800, models=named_models(("a", "b"), 64), cache_models=1, warm=False, plane=plane)
    log = result.ledger
    workers = [{log.worker[number] for number in late(result, 1500) if log.model[number] == model} for model in (0, 1)]
    assert len(workers[0]) > len(workers[1]) >= 1
    assert len(workers[0] | workers[1]) == 6
    assert result.totals["loads"] <= 12
