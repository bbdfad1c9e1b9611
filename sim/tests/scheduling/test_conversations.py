"""Long chats on clusters that swap models: a turn returns to its KV cache, or has it copied."""

import random
from dataclasses import replace
from statistics import fmean

import pytest

from roost.scheduler.tuning.values import DEFAULT_TUNING
from roost.sim import Ask, Reports, Simulation


def mean_ttft_s(plane: str, cache_models: int, disabled: frozenset[str]) -> float:
    rng = random.Random(1)
    turns = [(turn, chat) for turn in range(8) for chat in rng.sample(range(1, 13), 12)]
    trace = [Ask(5.0 * at, chat % 6, 60_000 + 200 * turn, 50, conversation=chat) for at, (turn, chat) in enumerate(turns)]
    run = Simulation(
        workers=3,
        slots=4,
        models=6,
        cache_models=cache_models,
        trace=trace,
        load=0.5,
        plane=plane,
        entries=1,
        reports=Reports(),
        may_queue=True,
        tuning=replace(DEFAULT_TUNING, disabled_rules=disabled),
    ).run()
    assert len(run.ttfts) == len(trace)
    return fmean(run.ttfts)


@pytest.mark.parametrize("plane", ["central", "gossip"])
@pytest.mark.parametrize("cache_models", [1, 6], ids=["swapping", "replicated"])
@pytest.mark.slow
@pytest.mark.sweep(2)
def test_pricing_conversations_lowers_ttft(plane: str, cache_models: int) -> None:
    assert mean_ttft_s(plane, cache_models, frozenset()) < 0.95 * mean_ttft_s(plane, cache_models, frozenset({"prefix-affinity"}))
