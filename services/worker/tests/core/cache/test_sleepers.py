"""Who sleeps, is parked or stops on one GPU of 100 bytes. An awake server takes 40 of it, and a sleeper 5, with 10 of RAM."""

import pytest
from core_player import Request

from roost.cluster.catalogue import Catalogue, ModelSpec
from roost.cluster.memory.pools import HOST, Footprint, Holding, MemoryPool
from roost.cluster.memory.victims import Victims
from roost.cluster.replica import Replica
from roost.worker.core.cache.residency import Parking, Stage
from roost.worker.core.worker_core import Capacity, WorkerCore

ASLEEP = Holding(15, Footprint(1, 5, 10))
DAY_S = 86_400.0


class World:
    def __init__(self, ram=100, load_s=None, parking=None, gpus=1):
        self.ram, self.parking, self.now, self.gpus = ram, parking, 1.0, gpus
        specs = [ModelSpec(name, "simulated", "published", 40, footprint=Footprint(1, 40, 0)) for name in "abcdef"]
        capacity = Capacity(ram + 100 * gpus, 4, 16, pools=self.pools(100))
        self.core = WorkerCore("w", Catalogue(specs), capacity, unmeasured_load_s=lambda spec: (load_s or {}).get(spec.name, 60.0))

    def pools(self, gpu):
        return MemoryPool(HOST, self.ram), *[MemoryPool(f"gpu{number}", gpu) for number in range(self.gpus)]

    def settle(self):
        lifecycle = self.core.lifecycle
        while moving := [each for each in self.core.cache.resident if each.stage in (Stage.LOADING, Stage.CLOSING)]:
            each = moving[0]
            if each.stage is Stage.LOADING:
                each.parking = self.parking
                each.asleep = each.asleep or ASLEEP
                lifecycle.loaded(each, 2, self.now, is_timed=False)
            elif each.awake is None:
                lifecycle.closed(each, self.now)
            else:
                lifecycle.slept(each, each.asleep, self.now)

    def begin(self, name):
        self.now += 1
        job = self.core.arrive(Request(name), self.now)
        self.settle()
        return job

    def visit(self, names):
        for name in names:
            self.core.release(self.begin(name), self.now, is_ok=True)

    def names(self, stage):
        return "".join(sorted(each.model for each in self.core.cache.resident if each.stage is stage))


@pytest.mark.parametrize(("load_s", "asleep"), [({}, "bc"), ({"a": 600.0}, "ac"), ({"c": 1.0}, "ab")])
def test_without_ram_for_all_the_server_that_saves_the_least_time_stops(load_s, asleep):
    world = World(ram=25, load_s=load_s)
    world.visit("abcde")
    assert (world.names(Stage.ASLEEP), world.names(Stage.READY)) == (asleep, "de")


@pytest.mark.parametrize("more", ["wakes", "ram"])
def test_an_older_sleeper_outlasts_one_that_returns_less_often_or_takes_more_ram(more):
    world = World(ram=29)
    world.visit("abcd")
    if more == "wakes":
        world.core.cache.get(Replica("a")).wakes = 5
    else:
        world.core.lifecycle.measured(world.core.cache.get(Replica("b")), 18, 0, world.now)
    world.visit("e")
    assert world.names(Stage.ASLEEP) == "ac"


@pytest.mark.parametrize(("ram", "asleep", "is_parked"), [(100, "a", True), (12, "a", False), (5, "", False)])
def test_an_idle_timeout_sleeps_and_parks_as_far_as_free_ram_allows(ram, asleep, is_parked):
    world = World(ram, parking=Parking())
    world.core.commands.default_idle_s = 100.0
    world.visit("a")
    for _ in range(3):
        world.core.commands.unload_idle(world.now + 101)
        world.settle()
    assert (world.names(Stage.ASLEEP), world.names(Stage.READY)) == (asleep, "")
    assert any(each.is_parked for each in world.core.cache.resident) == is_parked


def test_servers_still_sleep_and_are_parked_after_another_program_has_overbooked_their_gpu():
    world = World(parking=Parking())
    world.visit("abc")
    world.core.lifecycle.set_pools(world.pools(70), world.now)
    assert world.core.cache.sleepers.park_if_free(world.core.cache.get(Replica("a")))
    world.settle()
    world.visit("d")
    assert (world.names(Stage.ASLEEP), world.names(Stage.READY)) == ("abc", "d")


def test_a_wake_whose_request_has_left_ends_in_a_sleep_and_not_in_a_stop():
    world = World()
    world.visit("abc")
    world.begin("c")
    left = world.core.arrive(Request("a"), world.now)
    world.core.lifecycle.slept(world.core.cache.get(Replica("b")), ASLEEP, world.now)
    assert world.names(Stage.LOADING) == "a"
    world.core.release(left, world.now)
    world.visit("d")
    assert (world.names(Stage.ASLEEP), world.names(Stage.READY)) == ("ab", "cd")


@pytest.mark.parametrize("is_plan", [False, True])
def test_only_a_plan_waits_for_a_named_victim_that_an_endless_request_holds(is_plan):
    world = World()
    world.visit("ab")
    world.begin("a")
    world.now += DAY_S
    world.core.commands.preload("c", world.now, leaving=Victims((Replica("a"),), evicts_no_other=is_plan))
    world.settle()
    assert world.names(Stage.READY) == ("ab" if is_plan else "ac")
    world.begin("c")
    world.core.lifecycle.review_memory(world.now + 10)
    world.settle()
    assert world.names(Stage.READY) == "ac"


def test_a_wake_passes_one_that_waits_for_busy_models_on_another_gpu():
    world = World(gpus=2)
    world.visit("abcdef")
    servers = list(world.core.cache.resident)
    first, second = [each for each in servers if each.stage is Stage.ASLEEP]
    assert first.cards != second.cards
    for busy in [each for each in servers if each.stage is Stage.READY and each.cards == first.cards]:
        world.begin(busy.model)
    world.begin(first.model)
    world.begin(second.model)
    assert (first.stage, second.stage) == (Stage.ASLEEP, Stage.READY)


@pytest.mark.parametrize(("idle_s", "is_kept"), [(0.0, True), (30 * DAY_S, False)])
def test_a_load_waits_for_a_short_response_instead_of_stopping_a_server_that_will_return(idle_s, is_kept):
    world = World()
    world.visit("abcdef")
    world.now += idle_s
    running = world.begin("f")
    world.core.commands.unload("e", world.now)
    world.settle()
    world.core.lifecycle.set_pools(world.pools(85), world.now)
    waiting = world.begin("e")
    assert (waiting.granted_at is None) == is_kept
    world.core.release(running, world.now, is_ok=True)
    world.settle()
    assert waiting.granted_at is not None
    assert ("abcd" in world.names(Stage.ASLEEP)) == is_kept


def test_a_load_does_not_wait_for_a_long_start_on_another_gpu_to_save_a_sleeper():
    world = World(gpus=2, load_s={"f": 600.0})
    world.visit("ab")
    world.core.lifecycle.set_pools((MemoryPool(HOST, 100), MemoryPool("gpu0", 42), MemoryPool("gpu1", 42)), world.now)
    world.core.commands.unload("b", world.now)
    world.settle()
    world.core.arrive(Request("f"), world.now)
    world.core.arrive(Request("c"), world.now)
    assert (world.names(Stage.LOADING), world.names(Stage.CLOSING)) == ("f", "a")
