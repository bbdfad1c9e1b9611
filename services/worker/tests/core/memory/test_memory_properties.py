"""Whatever the mix of requests, edits and other programs, the budget holds, every request ends, and no model restarts in a loop."""

import random

import pytest
from memory_world import LIMIT, MemoryWorld

from roost.worker.core.memory.resizer import GpuPressure

NAMES = "abcd"


def act(world, rng, requests):
    """Do one random thing. The world checks the budget after each."""
    name, kind = rng.choice(NAMES), rng.random()
    if kind < 0.7:
        prompt, output = rng.choice([50, 50, 1500, 6000, 20_000]), rng.choice([10, 10, 3000, 12_000])
        fields = {"is_background": rng.random() < 0.2, "is_unlimited": rng.random() < 0.3, "priority": rng.choice([0, 0, 0, 5])}
        fields["has_tools"] = rng.random() < 0.3
        requests.append(world.send(name, prompt, min(output, LIMIT - prompt), **fields))
    elif kind < 0.76 and requests:
        world.end(rng.choice(requests), "cancelled")
    elif kind < 0.82:
        world.edit(name, rng.randrange(5000, 30_000))
    elif kind < 0.9 and world.full_card:
        world.take_from_card(rng.choice([0, 2000, world.full_card // 3]), rng.choice(list(GpuPressure)))
    else:
        world.wait(rng.choice([20, 100]))
    world.wait(rng.choice([0, 0, 0.3, 3]))


@pytest.mark.parametrize("seed", range(40))
def test_the_budget_holds_every_request_ends_and_restarts_stop(seed):
    rng = random.Random(seed)
    weights = {name: rng.randrange(5000, 30_000) for name in NAMES}
    world = MemoryWorld(weights, ram=rng.choice([65_000, 100_000]), card=rng.choice([0, 40_000, 90_000]))
    requests = []
    for _ in range(80):
        act(world, rng, requests)
    world.wait(3000)

    for request in requests:
        allowed = {"ok", "cancelled"}
        if request.is_background:
            allowed.add("Preempted")
        if request.is_unlimited and request.generated >= 8192:
            allowed.add("cut")
        assert request.result in allowed, request
        assert len(request.restarts) <= 8, request
    assert len(world.loads) <= 3 * len(requests)

    loads = len(world.loads)
    world.wait(1000)
    assert (len(world.loads), world.core.slots.unfinished) == (loads, 0)
    assert not any(each.is_in_use for each in world.core.cache.resident)
    assert [world.ask(name, 50).result for name in NAMES] == ["ok"] * len(NAMES)
