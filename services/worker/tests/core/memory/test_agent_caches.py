"""The KV cache of a model that agents use: space for their tool calls, and what it may cost."""

import memory_world
import pytest
from memory_world import CALL_TOKENS, LIMIT, MemoryWorld

from roost.cluster.replica import Replica
from roost.worker.context.demand import ContextDemand
from roost.worker.core.cache.shared_ram import RamPlace
from roost.worker.core.memory.options import CacheNeed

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
QWEN = 35_000
RAM_32_GB, RAM_16_GB = 135_000, 68_000


def test_four_agents_need_no_restart_and_have_no_call_held_while_the_gpu_has_space():
    world = MemoryWorld({"m": QWEN}, ram=RAM_32_GB, card=165_000)
    world.ask("m", PROMPT, has_tools=True)
    agents = [world.send("m", PROMPT, has_tools=True, lasts_s=6) for _ in range(4)]
    world.wait(7)
    assert [(each.result, each.is_held) for each in agents] == [("ok", False)] * 4
    assert len(world.loads) == 1


def test_a_chat_takes_no_ram_for_agents():
    world = MemoryWorld({"m": QWEN}, ram=RAM_32_GB)
    world.ask("m", PROMPT)
    assert world.running("m").tokens <= LIMIT


def test_a_lone_agent_takes_little_more_ram_than_one_whole_context():
    world = MemoryWorld({"m": QWEN}, ram=2 * RAM_32_GB)
    world.ask("m", PROMPT, has_tools=True)
    assert world.running("m").holding.size_bytes <= 1.2 * world.option("m", LIMIT).holding.size_bytes


def test_a_busy_lone_agent_leaves_other_models_their_ram():
    world = MemoryWorld({"m": QWEN, "a": QWEN, "b": QWEN}, ram=160_000)
    world.send("m", PROMPT, has_tools=True, lasts_s=600)  # so that it cannot shrink
    world.wait(5)
    assert [world.ask(name, 500).result for name in "abab"] == ["ok"] * 4
    assert [name for name, _ in world.loads] == ["m", "a", "b"]


def calling(world, count=1, lasts_s=6, **fields):
    return [world.send("m", PROMPT, has_tools=True, lasts_s=lasts_s, **fields) for _ in range(count)]


def warm_world(ram=RAM_32_GB, others=""):
    """Return a world whose model has been loaded for one agent, and so has space for fewer than 3."""
    world = MemoryWorld({"m": QWEN, **dict.fromkeys(others, QWEN)}, ram=ram)
    world.ask("m", PROMPT, has_tools=True)
    return world


@pytest.mark.parametrize("set_up", ["alone", "more models than memory", "shared RAM", "a pin", "a chat came first"])
def test_agents_that_always_overlap_get_the_free_ram_and_have_no_call_held(set_up):
    others = dict.fromkeys("abcd", QWEN) if set_up == "more models than memory" else {}
    world = MemoryWorld({"m": QWEN, **others}, ram=RAM_32_GB)
    if set_up == "shared RAM":
        world.core.cache.share_ram(RamPlace("ram", RAM_32_GB, 0, "w")).set_siblings([], world.now)
    elif set_up == "a pin":
        world.core.commands.preload("m", world.now, is_pinned=True)
        world.wait(5)
    elif set_up == "a chat came first":
        world.ask("m", 100)
    world.ask("m", PROMPT, has_tools=True)
    loads, steps, latest = len(world.loads), [], {}
    for tick in range(120):
        for agent in range(min(4, 1 + tick // 3)):
            if agent not in latest or latest[agent].result:
                [latest[agent]] = calling(world)
                steps.append(latest[agent])
        world.wait(0.5)
    assert len(steps) > 25
    assert not [each for each in steps if each.is_held or each.result not in ("ok", "")]
    assert len(world.loads) - loads <= 2


@pytest.mark.parametrize(("first_lasts_s", "lasts_s"), [(25, 25), (100, 100), (20, 100)])
def test_agents_whose_steps_are_much_longer_than_the_models_usual_requests_soon_get_their_cache(first_lasts_s, lasts_s):
    world = warm_world()
    latest = {}
    for tick in range(6 * lasts_s):
        world.core.times.served("m", 1.0)
        for agent in range(min(4, 1 + 4 * tick // lasts_s)):
            if agent not in latest or latest[agent].result:
                [latest[agent]] = calling(world, lasts_s=lasts_s if agent else first_lasts_s)
        world.wait(1)
    assert world.running("m").tokens >= 4 * TURN


@pytest.mark.parametrize(("long_steps", "idle_s", "short_steps"), [(1, 0, 0), (2, 3600, 0), (2, 3600, 1), (2, 0, 2)])
def test_long_steps_of_the_past_keep_no_agent_from_waiting(long_steps, idle_s, short_steps):
    world = warm_world()
    for _ in range(long_steps):
        world.ask("m", PROMPT, has_tools=True, lasts_s=120)
    for _ in range(30):
        world.ask("m", 100)
    world.wait(idle_s)
    for _ in range(short_steps):
        world.ask("m", PROMPT, has_tools=True)
    agents = calling(world, 3)
    world.wait(30)
    assert [(each.result, each.is_held) for each in agents] == [("ok", False)] * 3


def test_agents_that_wait_for_a_call_take_no_slot_and_no_service_time():
    world = warm_world(2 * RAM_32_GB, others="a")
    world.ask("a", 100)
    agents = calling(world, 4)
    assert world.core.slots.waits.agents
    chats = [world.send(name, 100) for name in "ma"]
    assert [chat.started_at for chat in chats] == [world.now] * 2
    world.wait(30)
    assert [(each.result, each.is_held) for each in agents] == [("ok", False)] * 4
    assert world.core.expected.service_s("m") <= 6


def further_agent(world, age_s=0, **fields):
    """Return an agent that finds too little space beside calls that are `age_s` old, and go on for long."""
    calling(world, world.running("m").tokens // TURN, lasts_s=6000)
    world.wait(age_s)
    return calling(world, lasts_s=6000, **fields)[0]


@pytest.mark.parametrize(
    ("ram", "step_s", "age_s", "held_s", "fields", "wait_s"),
    [
        pytest.param(RAM_32_GB, 5, 0, 0, {}, 30, id="short steps"),
        pytest.param(RAM_32_GB, 5, 20, 0, {}, 10, id="an older call"),
        pytest.param(RAM_32_GB, 5, 31, 0, {}, 0, id="a long call"),
        pytest.param(RAM_32_GB, 300, 0, 0, {}, 0, id="slow steps that have only begun"),
        pytest.param(RAM_32_GB, 300, 280, 0, {}, 30, id="slow steps that should end soon"),
        pytest.param(RAM_32_GB, 300, 0, 300, {}, 300, id="slow steps whose calls were held"),
        pytest.param(RAM_32_GB, 5, 0, 0, {"timeout_s": 40}, 0, id="a near deadline"),
        pytest.param(RAM_32_GB, 5, 0, 0, {"timeout_s": 70}, 7, id="a later deadline"),
        pytest.param(RAM_32_GB, 5, 0, 0, {"priority": 5}, 0, id="an urgent agent"),
        pytest.param(QWEN + 45_000, 5, 0, 0, {}, 0, id="no memory"),
    ],
)
def test_an_agent_waits_for_others_calls_only_while_a_restart_would_pay(monkeypatch, *, ram, step_s, age_s, held_s, fields, wait_s):
    monkeypatch.setattr("roost.worker.core.time_estimates.MEDIAN_STEP_S", step_s)
    world = warm_world(ram)
    world.core.sizer.demand[Replica("m")].record_wait(0, held_s)
    agent = further_agent(world, age_s, **fields)
    world.wait(1000)
    assert agent.started_at - agent.job.accepted_at == pytest.approx(wait_s, abs=1)
    assert not world.core.slots.waits.agents


def test_after_a_wait_in_vain_the_idle_model_grows():
    world = warm_world()
    tokens = world.running("m").tokens
    further_agent(world)
    world.wait(32)
    for request in list(world.requests.values()):
        world.end(request, "cancelled")
    world.wait(20)
    assert world.running("m").tokens >= (tokens // TURN + 1) * TURN


@pytest.mark.parametrize("ends_at_once", [False, True])
def test_a_draining_worker_neither_waits_nor_restarts_for_agents(ends_at_once):
    world = warm_world()
    agent = further_agent(world)
    world.core.drain(resume=False)
    for request in [each for each in world.requests.values() if each is not agent and ends_at_once]:
        world.end(request, "ok")
    world.wait(1)
    assert (agent.started_at is not None, len(world.loads)) == (True, 1)


def test_a_wait_that_ends_without_a_restart_stops_no_background_work():
    world = warm_world()
    running = world.send("m", 100, is_background=True, lasts_s=40)
    further_agent(world)
    later = world.send("m", 100, is_background=True)
    world.wait(41)
    assert (running.result, later.result) == ("ok", "ok")


def test_an_edit_during_a_wait_loads_the_model_only_once():
    world = warm_world()
    agents = calling(world, 3)
    world.edit("m", QWEN + 1)
    world.wait(30)
    assert ({each.result for each in agents}, len(world.loads)) == ({"ok"}, 2)


def test_an_agent_that_stops_waiting_causes_no_restart():
    world = warm_world()
    further_agent(world)
    for request in reversed(list(world.requests.values())):
        world.end(request, "cancelled")
    world.ask("m", PROMPT, has_tools=True)
    assert len(world.loads) == 1


def test_no_restart_for_agents_waits_for_background_work_that_must_finish():
    world = MemoryWorld({"m": QWEN}, ram=RAM_32_GB)
    world.ask("m", PROMPT, has_tools=True)
    world.send("m", 100, is_background=True, lasts_s=600).job.must_finish = True
    job = world.send("m", PROMPT, has_tools=True).job
    assert not world.core.tool_calls.request(job, CacheNeed(likely=3 * TURN), 0, world.now)


@pytest.mark.parametrize(
    ("ram", "load_s", "lost_s", "held_s", "fields", "restarts"),
    [
        pytest.param(RAM_32_GB, 10, 0, 0, {}, True, id="a load of 10 s"),
        pytest.param(RAM_32_GB, 60, 0, 0, {}, False, id="a slow load"),
        pytest.param(RAM_32_GB, 60, 0, 70, {}, True, id="holds have cost more than a slow load"),
        pytest.param(RAM_32_GB, 10, 500, 0, {}, False, id="conversations would be lost"),
        pytest.param(RAM_32_GB, 10, 0, 0, {"timeout_s": 12}, False, id="a near deadline"),
        pytest.param(RAM_16_GB, 10, 0, 0, {}, False, id="no memory"),
    ],
)
def test_a_model_that_a_chat_has_loaded_restarts_for_agents_if_that_pays(monkeypatch, ram, load_s, lost_s, held_s, fields, restarts):  # noqa: PLR0917
    monkeypatch.setattr(memory_world, "LOAD_S", load_s)
    world = MemoryWorld({"m": QWEN}, ram=ram, start_tokens=LIMIT)
    world.ask("m", 100)
    world.send("m", PROMPT, has_tools=True, lasts_s=6)
    second = world.send("m", PROMPT, has_tools=True, lasts_s=6, **fields)
    world.core.sizer.demand[Replica("m")].record_wait(0, held_s)
    assert world.core.tool_calls.request(second.job, CacheNeed(likely=2 * TURN, ample=4 * TURN), lost_s, world.now) is restarts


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
