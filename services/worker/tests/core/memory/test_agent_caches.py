"""The KV cache of a model that agents use: space for their tool calls, and what it may cost."""

import pytest
from memory_world import CALL_TOKENS, LIMIT, MemoryWorld

from roost.cluster.memory.pools import Footprint, Holding
from roost.worker.core.memory.options import RunOption

PROMPT = 15_000
TURN = PROMPT + CALL_TOKENS


@pytest.mark.parametrize("is_on_gpu", [False, True])
@pytest.mark.parametrize("for_caches", range(42_000, 72_000, 3000))
def test_two_models_whose_agents_take_turns_both_stay_loaded(for_caches, is_on_gpu):
    memory = 70_000 + for_caches
    world = MemoryWorld({"a": 35_000, "b": 35_000}, **({"ram": 200_000, "card": memory} if is_on_gpu else {"ram": memory}))
    for turn in range(10):
        if turn == 4:
            loads = len(world.loads)
        for name in "ab":
            assert world.ask(name, PROMPT, has_tools=True).result == "ok"
            world.wait(3)
    assert len(world.loads) == loads


@pytest.mark.parametrize(("ram", "rest_s"), [(1_000_000, 1), (1_000_000, 16), (10_000 + 44_000, 1)])
def test_a_held_call_gets_the_next_one_a_cache_that_holds_it(ram, rest_s):
    world = MemoryWorld({"m": 10_000}, ram=ram)
    request = world.send("m", 3000, output=1000 * rest_s, has_tools=True)
    world.wait(2.5)
    assert world.running("m").tokens < 43_000
    world.core.resizer.record_wait(request.job, 43_000, 60, world.now)
    world.wait(100)
    assert world.running("m").tokens >= 43_000


@pytest.mark.parametrize(("card", "loads"), [(1_000_000, 2), (35_000 + LIMIT + 2000, 1)])
def test_a_model_that_a_chat_has_loaded_restarts_once_if_its_gpu_has_space_for_more_agents(card, loads):
    world = MemoryWorld({"m": 35_000}, ram=100_000, card=card)
    world.ask("m", 100)
    for _ in range(5):
        world.ask("m", PROMPT, has_tools=True)
        world.wait(30)
    assert len(world.loads) == loads
    assert (world.running("m").tokens >= 4 * TURN) is (loads == 2)


class MostlyInRam(MemoryWorld):
    def option(self, name, tokens):
        size = self.weights[name] + tokens
        return RunOption(tokens, Holding(size, Footprint(1, size // 8, size - size // 8)), 4)


def test_a_model_with_few_layers_on_its_gpu_takes_little_ram_for_agents_that_have_not_come():
    world = MostlyInRam({"m": 35_000}, ram=1_000_000, card=1_000_000)
    for _ in range(2):
        world.ask("m", PROMPT, has_tools=True)
        world.wait(30)
    assert world.running("m").holding.size_bytes <= 1.25 * world.option("m", LIMIT).holding.size_bytes
