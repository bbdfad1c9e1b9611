"""The KV cache of a model that agents use: space for their tool calls, and what it may cost."""

import memory_world
import pytest
from memory_world import CALL_TOKENS, LIMIT, MemoryWorld

from roost.cluster.memory.pools import Footprint, Holding
from roost.worker.context.demand import ContextDemand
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


@pytest.mark.parametrize(("ram", "rest_s"), [(200_000, 1), (200_000, 16), (10_000 + 44_000, 1)])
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


# In tokens of its own KV cache, Qwen3-8B at Q4_K_M weighs 35,000. 60% of 32 GB hold 135,000, and of 16 GB 68,000.
QWEN = {"m": 35_000}
RAM_32_GB, RAM_16_GB = 135_000, 68_000


@pytest.mark.parametrize("weights", [100, 35_000, 130_000])
@pytest.mark.parametrize("spare_ram", [100_000, 2_000_000])
def test_a_lone_agent_takes_ram_for_a_second_one_or_little_more_than_llama_cpp(weights, spare_ram):
    world = MemoryWorld({"m": weights}, ram=weights + spare_ram)
    world.ask("m", PROMPT, has_tools=True)
    assert 2 * TURN <= world.running("m").tokens <= max(2.6 * TURN, LIMIT + 0.21 * (weights + LIMIT))


def overlapping_agents(world, count, first_lasts_s=6):
    """Start agents one second apart, on a model that has served one of them before."""
    world.ask("m", PROMPT, has_tools=True)
    agents = []
    for number in range(count):
        agents.append(world.send("m", PROMPT, has_tools=True, lasts_s=6 if number else first_lasts_s))
        world.wait(1)
    return agents


@pytest.mark.parametrize(("weights", "ram"), [(100, 2_000_000), (35_000, RAM_32_GB), (130_000, 270_000)])
@pytest.mark.parametrize("load_s", [2, 10])
def test_four_agents_get_one_restart_and_no_held_call_while_ram_is_free(weights, ram, load_s, monkeypatch):
    monkeypatch.setattr(memory_world, "LOAD_S", load_s)
    world = MemoryWorld({"m": weights}, ram=ram)
    agents = overlapping_agents(world, 4)
    world.wait(30)
    agents += overlapping_agents(world, 4)
    world.wait(10)
    assert [(each.result, each.is_held) for each in agents] == [("ok", False)] * 8
    assert len(world.loads) == 2


def test_an_agent_that_waits_for_a_restart_blocks_no_short_request():
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    first, _, third = overlapping_agents(world, 3)
    assert (world.ask("m", 100).result, first.result, third.cells, len(world.loads)) == ("ok", "", 0, 1)


def test_an_agent_does_not_wait_for_the_end_of_a_long_call():
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    long, _, third = overlapping_agents(world, 3, first_lasts_s=600)
    world.wait(30)
    assert (long.result, third.result) == ("", "ok")
    later = [world.send("m", PROMPT, has_tools=True, lasts_s=6) for _ in range(2)]
    world.wait(7)
    assert ([each.result for each in later], len(world.loads)) == (["ok", "ok"], 1)


@pytest.mark.parametrize("priority", [0, 5])
def test_no_restart_closes_the_model_while_long_calls_stream(priority):
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    overlapping_agents(world, 1, first_lasts_s=600)
    world.send("m", PROMPT, has_tools=True, lasts_s=600)
    third = world.send("m", PROMPT, has_tools=True, lasts_s=6, priority=priority)
    world.wait(1)
    chat = world.send("m", 100, priority=priority)
    world.wait(20)
    assert (third.result, chat.result, len(world.loads)) == ("ok", "ok", 1)


@pytest.mark.parametrize(("fields", "loads"), [({}, 2), ({"priority": 5}, 1), ({"timeout_s": 900}, 2), ({"timeout_s": 12}, 1)])
def test_a_later_long_call_waits_for_the_restart_or_else_cancels_it(fields, loads):
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    *_, third = overlapping_agents(world, 3)
    world.wait(3.5)  # the first has ended, so this one would fit
    long = world.send("m", PROMPT, has_tools=True, lasts_s=600, **fields)
    world.wait(20)
    assert (third.result, long.result, world.ask("m", 100).result, len(world.loads)) == ("ok", "", "ok", loads)
    assert world.now < 60


def test_no_restart_waits_for_a_long_request_that_has_started_during_the_wait():
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    *_, third = overlapping_agents(world, 3)
    world.send("m", 100, lasts_s=600)
    world.wait(20)
    assert (third.result, world.ask("m", 100).result, len(world.loads)) == ("ok", "ok", 1)


def test_an_agent_with_a_near_deadline_runs_at_once():
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    overlapping_agents(world, 2)
    assert world.send("m", PROMPT, has_tools=True, lasts_s=3, timeout_s=10).cells


def test_on_a_slow_cpu_only_past_holds_pay_for_a_wait_of_minutes():
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    world.ask("m", PROMPT, has_tools=True, lasts_s=120)
    for held_s, loads in ((0, 1), (150, 2)):
        agents = [world.send("m", PROMPT, has_tools=True, lasts_s=120) for _ in range(2)]
        world.core.sizer.demand["m"].record_wait(0, held_s)
        third = world.send("m", PROMPT, has_tools=True, lasts_s=120)
        assert third.cells or held_s
        world.wait(121 if not held_s else 250)
        assert ([each.result for each in (*agents, third)], len(world.loads)) == (["ok"] * 3, loads)


def test_the_others_do_not_restart_for_an_agent_that_has_left():
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    *others, third = overlapping_agents(world, 3)
    world.end(third, "cancelled")
    world.wait(10)
    assert ([each.result for each in others], len(world.loads)) == (["ok", "ok"], 1)


@pytest.mark.parametrize(("ram", "load_s"), [(RAM_16_GB, 2), (RAM_32_GB, 60)], ids=["no memory", "a slow load"])
def test_an_agent_runs_at_once_if_no_restart_would_pay(ram, load_s, monkeypatch):
    monkeypatch.setattr(memory_world, "LOAD_S", load_s)
    world = MemoryWorld(QWEN, ram=ram)
    held = overlapping_agents(world, 2 if ram == RAM_16_GB else 3)[-1]
    assert (held.is_held, held.cells > 0, len(world.loads)) == (True, True, 1)


def test_holds_that_have_cost_more_than_a_slow_load_earn_a_restart(monkeypatch):
    monkeypatch.setattr(memory_world, "LOAD_S", 60)
    world = MemoryWorld(QWEN, ram=RAM_32_GB)
    overlapping_agents(world, 2)
    world.core.sizer.demand["m"].record_wait(0, 70)
    third = world.ask("m", PROMPT, has_tools=True)
    assert (third.is_held, len(world.loads)) == (False, 2)


class MostlyInRam(MemoryWorld):
    def option(self, name, tokens):
        size = self.weights[name] + tokens
        return RunOption(tokens, Holding(size, Footprint(1, size // 8, size - size // 8)), 4)


def test_a_model_with_few_layers_on_its_gpu_takes_no_ram_for_a_third_agent_that_has_not_come():
    world = MostlyInRam({"m": 35_000}, ram=250_000, card=1_000_000)
    for _ in range(2):
        world.ask("m", PROMPT, has_tools=True)
        world.wait(30)
    assert world.running("m").tokens < 3 * TURN


def test_an_old_short_wait_for_much_more_does_not_keep_a_held_call_from_its_cache():
    world = MemoryWorld({"m": 10_000}, ram=10_000 + 50_000)
    first = world.ask("m", 3000, has_tools=True)
    world.core.resizer.record_wait(first.job, 120_000, 1, world.now)
    world.wait(3600)
    second = world.ask("m", 3000, has_tools=True)
    world.core.resizer.record_wait(second.job, 43_000, 60, world.now)
    world.wait(100)
    assert world.running("m").tokens >= 43_000


def converse(world, name, most_tokens):
    """Play one agent whose prompt grows, with pauses in which its model could restart."""
    for prompt in range(4000, most_tokens, 2000):
        assert world.ask(name, prompt, has_tools=True).result == "ok"
        world.wait(30)


@pytest.mark.parametrize("card", [20_000, 50_000, 80_000])
def test_space_for_further_agents_pushes_no_weights_to_ram_and_costs_no_restart(card, monkeypatch):
    def play():
        world = MemoryWorld({"m": 35_000}, ram=1_000_000, card=card)
        world.ask("m", 100)
        converse(world, "m", 64_000)
        return [option.offloaded_bytes for _, option in world.loads]

    monkeypatch.setattr(memory_world, "LIMIT", 131_072)
    with_spare = play()
    need_with = ContextDemand.need_with
    monkeypatch.setattr(ContextDemand, "need_with", lambda *arguments: need_with(*arguments)._replace(spare=0))
    assert with_spare == play()


def test_a_lone_agent_whose_prompt_grows_does_not_restart_its_model_for_a_second_one():
    world = MemoryWorld({"m": 35_000}, ram=100_000, card=1_000_000)
    converse(world, "m", 24_000)
    assert len(world.loads) == 1


def test_a_model_that_has_shrunk_for_another_does_not_take_the_memory_back_for_a_second_agent():
    world = MemoryWorld({"a": 35_000, "b": 60_000}, ram=100_000, card=120_000)
    world.ask("a", 100)
    world.ask("a", PROMPT, has_tools=True)
    world.wait(10)
    world.ask("b", 100)
    world.core.commands.unload("b", world.now)
    world.wait(50)
    assert world.running("a").tokens < 2 * TURN
