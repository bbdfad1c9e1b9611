"""Simulated workers size their models' KV caches with the same function as real ones. A token takes 1 byte here."""

from roost.cluster.catalogue import ModelSpec
from roost.cluster.memory.pools import Holding
from roost.sim import Ask, Simulation
from roost.sim.workers.worker import SimWorkerConfig
from roost.worker.core.memory.options import CacheSizes, ModelOptions, RunOption
from roost.worker.core.worker_core import Capacity

WEIGHTS, LEAST, START, LIMIT = 40_000, 2048, 16_384, 65_536
OPTIONS = ModelOptions(CacheSizes(LEAST, LIMIT, lambda tokens: RunOption(tokens, Holding(WEIGHTS + tokens), 4)), LIMIT, START)
MODELS = [ModelSpec(name, "simulated", "published", WEIGHTS + LEAST, max_parallel=4) for name in "ab"]


def run(memory_bytes, trace):
    """Return the worker's loads, and the size of each loaded model's cache at the end."""
    config = SimWorkerConfig(Capacity(memory_bytes, 8, 64), options=dict.fromkeys("ab", OPTIONS))
    simulation = Simulation(configs=[config], models=MODELS, trace=trace, service=1.0, load=2.0, may_queue=True)
    assert len(simulation.run(duration_s=100).waits) == len(trace)
    [machine] = simulation.machines
    resident = list(machine.core.cache.resident)
    assert sum(each.size_bytes for each in resident) <= memory_bytes
    return machine.runs[0].loads, {each.model: each.option.tokens for each in resident}


def test_a_model_restarts_only_for_a_request_that_outgrows_its_cache():
    assert run(200_000, [Ask(0, 0, 100, 50), Ask(10, 0, 9000, 50)]) == (1, {"a": START})
    loads, caches = run(200_000, [Ask(0, 0, 100, 50), Ask(10, 0, 30_000, 50), Ask(20, 0, 31_000, 50)])
    assert loads == 2
    assert caches["a"] > 31_050


def test_spare_cache_goes_before_a_model():
    _, caches = run(2 * WEIGHTS + START, [Ask(0, 0, 100, 50), Ask(10, 1, 100, 50)])
    assert caches.keys() == {"a", "b"}
    assert caches["a"] < START
