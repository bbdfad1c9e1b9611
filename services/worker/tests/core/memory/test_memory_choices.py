"""Which KV cache a model gets, and who pays for it."""

import pytest
from memory_world import LEAST, LIMIT, LOAD_S, MemoryWorld

from roost.worker.core.memory.options import CacheNeed
from roost.worker.core.memory.resizer import GpuPressure, ModelResizer


def loaded(world):
    return {name for name in world.weights if world.running(name)}


def test_a_lone_model_on_a_gpu_starts_with_what_the_card_holds_and_needs_no_restart():
    world = MemoryWorld({"m": 50_000}, ram=100_000, card=77_000)
    for prompt in (100, 10_000, 26_000):
        assert world.ask("m", prompt).result == "ok"
    assert [(option.tokens, option.offloaded_bytes) for _, option in world.loads] == [(26_880, 0)]


def test_a_first_model_leaves_space_for_the_rest_of_the_catalogue():
    world = MemoryWorld({"a": 20_000, "b": 20_000}, ram=100_000, card=70_000)
    for name in "ab":
        world.ask(name, 100)
    assert (len(world.loads), loaded(world)) == (2, {"a", "b"})
    assert min(world.running(name).tokens for name in "ab") > 4 * LEAST


def test_a_growing_conversation_restarts_its_model_only_a_few_times():
    world = MemoryWorld({"m": 10_000}, ram=100_000, start_tokens=4096)
    for prompt in range(500, LIMIT - 500, 500):
        assert world.ask("m", prompt).result == "ok"
    assert len(world.loads) <= 4


def test_spare_cache_goes_before_a_model_and_the_model_keeps_its_place_in_the_eviction_order():
    world = MemoryWorld({"a": 10_000, "b": 10_000}, ram=40_000)
    world.ask("a", 20_000)
    world.wait(200)
    world.ask("b", 10_000)
    world.wait(2 * LOAD_S)
    assert (loaded(world), world.core.lifecycle.evictions, world.running("a").tokens) == ({"a", "b"}, 0, LEAST)
    assert min(world.core.cache.resident, key=lambda each: each.last_use).model == "a"


def test_two_conversations_that_fit_together_do_not_take_each_others_cache_in_turns():
    world = MemoryWorld({"a": 10_000, "b": 10_000}, ram=100_000, card=70_000)
    for prompt in range(1000, 20_000, 500):
        for name in "ab":
            world.ask(name, prompt)
    assert (world.core.lifecycle.evictions, len(world.loads) <= 6) == (0, True)


def test_weights_go_to_ram_only_for_a_long_request_and_return_once_it_has_faded():
    world = MemoryWorld({"m": 50_000}, ram=100_000, card=60_000)
    world.ask("m", 100)
    assert not world.running("m").offloaded_bytes
    assert world.ask("m", 20_000).result == "ok"
    world.wait(10 * LOAD_S)
    assert world.running("m").offloaded_bytes  # its user may be reading the answer
    world.ask("m", 100)
    world.wait(10 * LOAD_S)
    assert (world.running("m").offloaded_bytes, len(world.loads)) == (0, 3)


@pytest.mark.parametrize(("is_unlimited", "result", "left"), [(True, "cut", {"a", "b"}), (False, "ok", {"a"})])
def test_only_a_long_answer_without_a_limit_ends_rather_than_evict(is_unlimited, result, left):
    world = MemoryWorld({"a": 10_000, "b": 10_000}, ram=36_000)
    world.ask("b", 100)
    request = world.ask("a", 100, 20_000, is_unlimited=is_unlimited)
    world.wait(2 * LOAD_S)
    assert (request.result, request.generated > 8192, loaded(world)) == (result, True, left)


@pytest.mark.parametrize(("pressure", "stays"), [(GpuPressure.TIGHT, True), (GpuPressure.FULL, False)])
def test_an_idle_model_gives_its_spare_cache_to_another_program_and_leaves_a_full_gpu(pressure, stays):
    world = MemoryWorld({"m": 50_000}, ram=100_000, card=70_000)
    world.ask("m", 100)
    world.take_from_card(3000, pressure)
    world.wait(20)
    assert bool(world.running("m")) is stays


def test_requests_that_keep_waiting_for_each_other_earn_a_larger_cache_while_the_model_is_idle():
    world = MemoryWorld({"m": 10_000}, ram=100_000)
    world.ask("m", 100)
    requests = [world.send("m", 4000, 2000) for _ in range(3)]
    world.wait(7)
    assert ([each.result for each in requests], len(world.loads)) == (["ok"] * 3, 1)
    world.wait(5 * LOAD_S)
    assert world.running("m").tokens >= 2 * 6000


def test_short_requests_pass_a_long_one_that_waits_but_cannot_starve_it():
    world = MemoryWorld({"m": 10_000}, ram=10_000 + 8192)
    world.ask("m", 100)
    first, large = world.send("m", 2000, 2000), world.send("m", 7000, 1100)
    assert (world.ask("m", 100).result, first.result) == ("ok", "")
    for _ in range(40):
        world.send("m", 100, 900)
        world.wait(0.3)
    assert large.result == "ok"


def test_background_work_restarts_no_model_that_was_used_lately():
    world = MemoryWorld({"m": 10_000}, ram=100_000)
    world.ask("m", 100)
    sweep = world.send("m", 20_000, is_background=True)
    world.wait(50)
    assert (sweep.result, len(world.loads)) == ("", 1)
    world.wait(20)
    assert (sweep.result, len(world.loads)) == ("ok", 2)


def test_waiting_background_work_does_not_keep_a_model_loaded():
    world = MemoryWorld({"m": 10_000}, ram=100_000)
    world.ask("m", 100)
    sweep = world.send("m", 20_000, is_background=True)
    world.core.commands.unload("m", world.now)
    world.wait(1)
    assert (sweep.result, loaded(world)) == ("Preempted", set())


def test_requests_that_wait_for_the_cache_count_against_the_queues_limit():
    world = MemoryWorld({"m": 10_000}, ram=10_000 + 8192)
    world.ask("m", 100)
    results = [world.send("m", 5000, 2000).result for _ in range(300)]
    assert (results[-1], world.core.slots.queue_depth) == ("NoCapacity", 256)


def test_waiting_for_one_models_cache_stops_no_background_work_on_another():
    world = MemoryWorld({"a": 10_000, "b": 10_000}, ram=100_000)
    for name in "ab":
        world.ask(name, 100)
    requests = [world.send("b", 100, 2000, is_background=True), world.send("a", 5000, 2000), world.send("a", 5000, 2000)]
    world.wait(10)
    assert [each.result for each in requests] == ["ok"] * 3


def test_a_restart_for_an_estimate_that_gained_nothing_does_not_rule_out_a_required_one():
    world = MemoryWorld({"m": 10_000}, ram=100_000)
    world.ask("m", 100)
    job = world.send("m", 100, 2000).job
    job.outgrown = world.running("m")
    assert not world.core.resizer.grow(job, CacheNeed(likely=20_000), world.now)
    assert world.core.resizer.grow(job, CacheNeed(required=20_000), world.now)


@pytest.mark.parametrize(("room", "lacks_memory"), [(11_000, False), (14_000, False), (9000, True)])
def test_a_request_that_gives_way_lacks_memory_only_if_no_restart_can_hold_the_others(room, lacks_memory):
    def give_way(job, tokens, now):
        is_queued = ModelResizer.give_way(resizer, job, tokens, now)
        if is_queued:
            answers.add(resizer.lacks_memory(job, 0, now))
        return is_queued

    world = MemoryWorld({"m": 10_000}, ram=10_000 + room)
    world.ask("m", 100)
    resizer, answers = world.core.resizer, set()
    resizer.give_way = give_way
    requests = [world.send("m", 500, output=3000, lasts_s=lasts_s) for lasts_s in (10, 11)]
    world.wait(1)
    requests.append(world.send("m", 5000, output=200))
    world.wait(100)
    assert ([each.result for each in requests], answers) == (["ok"] * 3, {lacks_memory})
