"""Who pays when a server that manages its own KV cache grows. Sizes are in units of one token's cache."""

import math

import pytest
from memory_world import LEAST, LOAD_S, SLOTS, MemoryWorld, Request

from roost.cluster.memory.pools import Footprint, Holding
from roost.cluster.models.auto_size import AutoSize
from roost.cluster.replica import Replica
from roost.sim.load.request import SimRequest
from roost.worker.core.cache.sleep import residue_on
from roost.worker.core.memory.growth import paged_need
from roost.worker.core.memory.options import CacheSizes, ModelOptions, RunOption

SIZE = AutoSize(0, 1, 0, 1, context_limit=60_000, reachable_tokens=60_000, response_tokens=1024)


class PagedWorld(MemoryWorld):
    """By default, six models of 10,000 on one card. A token really costs `true_cost`, and the sizes assume `cost`."""

    def __init__(self, card=50_000, true_cost=1, weights=None):
        self.cost, self.true_cost = 1, true_cost
        super().__init__(weights or dict.fromkeys("abcdef", 10_000), ram=100_000, card=card)

    def option(self, name, tokens):
        size = self.weights[name] + self.cost * tokens
        return RunOption(tokens, Holding(size, Footprint(1, size, 0)), SLOTS, is_paged=True, is_whole=tokens == self._most(name))

    def _most(self, name):
        return (self.card - self.weights[name]) // self.cost

    def options_of(self, replica):
        most = self._most(replica.model)
        return ModelOptions(CacheSizes(LEAST, most, lambda tokens: self.option(replica.model, tokens)), most, most)

    def send(self, model, prompt, output=10, *, is_counted=True):
        request = Request(model, prompt, output)
        request.job = self.core.arrive(SimRequest(0, model, self.now), self.now, need=paged_need(SIZE, prompt, output))
        request.need = paged_need(SIZE, prompt, output, is_counted=is_counted)
        self.requests[request.job] = request
        self.perform()
        return request

    def _grant(self, request):
        job, residency = request.job, request.job.lease.residency
        residency.stated_tokens = (residency.size_bytes - self.weights[request.model]) // self.true_cost
        job.lease.need = request.need
        if not self.core.growth.prepare(job, self.now):
            fits = request.prompt + request.output <= residency.stated_tokens
            self._at(0.2, lambda: self.end(request, "ok" if fits else "cut"))

    def keep_using(self, names, rounds=10):
        for _ in range(rounds):
            requests = [self.send(name, 100) for name in names]
            while not all(each.result for each in requests):
                self.wait(0.5)

    def starts(self):
        return "".join(name for name, _ in self.loads)

    def record_waits(self, name):
        self.core.growth.record_load(Replica(name), 1.0, 10, 10 * LOAD_S, self.now)


@pytest.mark.parametrize("is_counted", [True, False])
def test_a_prompt_that_free_memory_holds_evicts_nobody(is_counted):
    world = PagedWorld()
    world.keep_using("abc")
    assert world.ask("a", 15_000, is_counted=is_counted).result == "ok"
    world.keep_using("abc")
    assert world.starts() == "abca"


def test_a_longer_prompt_evicts_only_what_it_needs_and_the_card_comes_to_rest():
    world = PagedWorld()
    world.keep_using("abc")
    assert world.ask("a", 20_000).result == "ok"
    assert world.starts() == "abca"
    assert world.core.lifecycle.evictions == 1
    for _ in range(3):
        for name in "bca":
            world.ask(name, 100)
    assert all(world.running(name) for name in "abc")
    assert world.starts().count("a") <= 3


def test_waits_take_free_memory_but_no_model_that_is_in_use():
    world = PagedWorld(card=40_000)
    world.keep_using("abc")
    for _ in range(3):
        world.record_waits("a")
        world.keep_using("abc")
    assert world.starts() == "abca"
    assert world.running("a").tokens > 2 * LEAST


def test_waits_take_the_memory_of_an_idle_model_and_not_that_of_a_busy_one():
    world = PagedWorld(card=37_000)
    world.keep_using("abc")
    world.wait(3600)
    world.keep_using("ab")
    world.record_waits("a")
    world.keep_using("ab")
    assert (world.starts(), bool(world.running("c"))) == ("abca", False)
    assert world.running("a").tokens >= 4 * LEAST


def test_a_server_does_not_restart_if_the_idle_model_returns_before_its_responses_have_ended():
    world = PagedWorld(card=37_000)
    world.keep_using("abc")
    world.wait(3600)
    world.keep_using("ab")
    world.send("a", 100)
    world.record_waits("a")
    waiting = world.send("a", 100)
    assert world.core.cache.get(Replica("a")).is_growing
    world.keep_using("cb")
    assert (world.starts(), waiting.result) == ("abc", "ok")


def test_waits_evict_no_busy_model_in_place_of_an_idle_one_that_is_spared():
    world = PagedWorld(card=37_000)
    world.keep_using("abc")
    world.wait(3600)
    world.keep_using("ab")
    world.core.cache.get(Replica("c")).priority, world.core.cache.get(Replica("c")).priority_until = 5, math.inf
    world.core.cache._table.has_priorities = True
    world.record_waits("a")
    world.keep_using("ab", rounds=3)
    assert world.starts().count("b") == 1


def test_a_prompt_beyond_the_context_changes_nothing():
    world = PagedWorld()
    world.keep_using("abc")
    world.ask("a", 61_000)
    assert world.starts() == "abc"


@pytest.mark.parametrize("learned_cost", [1, 5])
def test_a_server_whose_tokens_cost_more_than_planned_grows_up_to_the_whole_card(learned_cost):
    world = PagedWorld(card=100_000, true_cost=5)
    assert world.ask("a", 3000).result == "ok"
    world.cost = learned_cost
    assert world.ask("a", 17_900).result == "ok"


@pytest.mark.parametrize("max_tokens", [30_000, 500_000])
def test_a_generous_output_limit_evicts_and_restarts_nobody(max_tokens):
    world = PagedWorld()
    world.keep_using("abc")
    world.ask("a", 5, max_tokens)
    assert (world.starts(), world.core.lifecycle.evictions) == ("abc", 0)


@pytest.mark.parametrize(("prompt", "max_tokens"), [(13_000, 10), (100, 20_000)], ids=["long prompts", "generous limits"])
@pytest.mark.parametrize("order", ["abc", "acb"])
def test_models_that_fit_together_at_their_needs_stop_swapping_after_one_round(order, prompt, max_tokens):
    weights = {"a": 60_000, "b": 20_000, "c": 60_000}
    world = PagedWorld(card=205_000, weights=weights)
    world.weights |= {"a": 122_000, "c": 122_000}  # a wrong estimate, which their starts correct
    for name in "abc":
        world.ask(name, 100)
    world.weights = weights
    for name in order:
        world.ask(name, prompt, max_tokens)
    for name in order:
        world.ask(name, prompt, max_tokens)
    starts = world.starts()
    assert world.core.lifecycle.evictions <= 3  # one of them before the correction
    for name in 3 * order:
        world.ask(name, prompt, max_tokens)
        assert world.ask(name, prompt).result == "ok"
    assert (world.starts(), [name for name in "abc" if world.running(name)]) == (starts, ["a", "b", "c"])


@pytest.mark.parametrize(("names", "prompt", "leaves_space"), [("ab", 100, True), ("a", 100, False), ("ab", 19_000, False)])
def test_a_cache_leaves_space_for_the_sleeper_of_a_rival_unless_a_request_needs_it(names, prompt, leaves_space):
    world = PagedWorld(weights=dict.fromkeys(names, 30_000))
    assert world.ask("a", prompt).result == "ok"
    assert (world.card - world.running("a").holding.size_bytes >= residue_on(world.card)) == leaves_space


@pytest.mark.parametrize("sleeps", [True, False])
def test_a_long_prompts_ample_cache_leaves_space_only_for_a_rival_that_sleeps(monkeypatch, sleeps):
    monkeypatch.setattr("roost.worker.core.memory.growth.LONG_PROMPT_TOKENS", 1000)
    world = PagedWorld(weights=dict.fromkeys("ab", 30_000))
    object.__setattr__(world.core.catalogue.get("b"), "options", {"sleep": sleeps})  # the world's engine has no such option
    assert world.ask("a", 2000).result == "ok"
    assert (world.card - world.running("a").holding.size_bytes >= residue_on(world.card)) == sleeps
